proxy: { callers_file: callers.yaml }
deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    price: { input: 2.50, output: 10 }  # dollars per million tokens
    limits: [{ unit: usd, amount: 2000, kind: month }]
