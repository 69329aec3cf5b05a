proxy: { callers_file: callers.yaml }
deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
