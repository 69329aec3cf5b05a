# quotum.yaml
preset: whole_limit
deployments:
  - model: gpt-4o                            # the name that clients send
    upstream: http://127.0.0.1:8000/v1       # the fake provider of step 2
    limits: [{ unit: tokens, amount: 6000, window: 60s }]
