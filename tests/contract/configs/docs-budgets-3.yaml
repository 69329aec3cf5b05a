deployments:
  - model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    price: { input: 2.50, output: 10 }
    limits: [{ unit: usd, amount: 2000, kind: month }]
    budget_id: openai
  - model: gpt-4o-mini
    upstream: http://127.0.0.1:4010/v1
    price: { input: 0.15, output: 0.60 }
    limits: [{ unit: usd, amount: 2000, kind: month }]
    budget_id: openai
