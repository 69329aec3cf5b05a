# The replicas reload the deployments within 5 s of a change.
proxy:
  credentials_file: /run/secrets/credentials
  drain: 100s
deployments:
  - model: gpt-4o
    upstream: http://stub:4010/v1
    limits: [{ unit: requests, amount: 6, window: 60s }]
