deployments:
  - id: sonnet
    model: claude-sonnet-4-5
    upstream: https://api.anthropic.com/v1
    api_key: os.environ/ANTHROPIC_API_KEY
    provider: anthropic
    session_affinity: true
    price: { input: 3, cached_input: 0.30, cache_write: 3.75, output: 15 }    # the users' budgets need a price
    limits: [{ unit: tokens, amount: 400000, window: 60s }]
