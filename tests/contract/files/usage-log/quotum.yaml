# The proxy of a891636e wrote usage.log on 2026-12-28 with this file and callers.yaml. With each key it served two requests of 100
# output tokens. Each key has one limit, which admits five such requests. The key `free` called the model `paid`.
deployments:
  - { id: a, model: m, upstream: 'STUB/v1', unlimited: true, price: { input: 0, output: 10 } }
  - id: b
    model: paid
    upstream: 'STUB/v1'
    price: { input: 0, output: 10 }
    limits: [{ unit: usd, amount: 0.005, kind: month }]
