deployments:
  - model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    price: { input: 2.50, output: 10 }
    limits: [{ unit: tokens, amount: 100k, window: 1m }]
    wait: 9m    # below the client's timeout
    classes: { chat: { weight: 9, guaranteed: 20% }, batch: 1 }
