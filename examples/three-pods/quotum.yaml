deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    limits: [{ unit: tokens, amount: 3100, window: 60s }]
