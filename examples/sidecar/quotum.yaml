deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    auth: passthrough
    limits: [{ unit: tokens, amount: 1600, window: 60s }]
