# The limits for sidecar.yaml. The callback does not use this file.
proxy:
  max_bodies: 256MiB # Keep the sidecar's memory limit 256Mi above this.
deployments:
  - model: gpt-4o
    upstream: https://api.openai.com/v1
    # provider: openai # Recommended: count tokens as the provider does (docs/providers.md).
    auth: passthrough
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
  # For check.py. Each run sends the provider six requests for one output token.
  - model: quotum-check
    upstream: https://api.openai.com/v1
    upstream_model: gpt-4o-mini
    auth: passthrough
    limits: [{ unit: requests, amount: 6, window: 60s }]
