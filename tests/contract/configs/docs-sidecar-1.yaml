# quotum.yaml
preset: whole_limit
proxy:
  max_bodies: 256MiB    # fits the patch's memory limit
  uncharged: true       # forward batches, which providers limit separately
deployments:
  - model: gpt-4o
    upstream: https://api.openai.com/v1
    provider: openai
    auth: passthrough
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
