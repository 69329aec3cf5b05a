preset: whole_limit
deployments:
  - &limited
    model: gpt-4o
    upstream: https://api.openai.com/v1
    provider: openai
    auth: passthrough
    limit_id: gpt-4o
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
  - { <<: *limited, model: "gpt-4o-20*" }    # dated names share the limit
  - { model: "*", upstream: "https://api.openai.com/v1", auth: passthrough, unlimited: true }
