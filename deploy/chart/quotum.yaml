# quotum's configuration: deployments and their limits. The manifests set names, ports, seeds and keys
# through environment variables. Pods reload this file within two minutes of `kubectl apply`. If it is
# invalid, they keep the previous version and report the error in the log and in `quotum status`.
# To validate it first: quotum check-config --offline quotum.yaml
proxy:
  credentials_file: /etc/quotum/proxy/credentials
  max_bodies: 256MiB # Keep the container's memory limit 256Mi above this.
deployments:
  - id: gpt-4o-eastus
    model: gpt-4o # The model name that callers use.
    upstream: https://api.openai.com/v1
    # provider: openai # Recommended: count tokens as the provider does (docs/providers.md).
    api_key: os.environ/UPSTREAM_API_KEY # From the Secret with the upstream API keys.
    limits:
      - { unit: tokens, amount: 100000, window: 60s }
      - { unit: requests, amount: 600, window: 60s }
