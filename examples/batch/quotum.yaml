proxy: { callers_file: callers.yaml }
deployments:
  - model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    price: { input: 2.50, output: 10 }
    limits: [{ unit: tokens, amount: 100k, window: 1m }]
    wait: 9m
    classes: { chat: { weight: 9, guaranteed: 5% }, batch: 1 }
