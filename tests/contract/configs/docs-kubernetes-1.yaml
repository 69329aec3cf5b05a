# quotum.yaml
proxy:
  callers_file: /etc/quotum/callers/callers.yaml
deployments:
  - model: gpt-4o
    upstream: https://api.openai.com/v1
    provider: openai
    api_key: os.environ/UPSTREAM_API_KEY
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
