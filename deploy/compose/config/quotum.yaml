# The replicas reload the deployments within 5 s of a change.
gossip:
  # After all replicas are replaced, wait for the next window so that the current one is not spent twice.
  first_window: wait
  # The other replicas use a lost replica's share. Write `failover` if you have budgets (docs/operating.md).
  lost_pods: reclaim
proxy:
  credentials_file: /run/secrets/credentials
  drain: 100s
deployments:
  - model: gpt-4o
    upstream: http://stub:4010/v1
    limits: [{ unit: requests, amount: 6, window: 60s }]
