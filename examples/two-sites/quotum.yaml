gossip:
  # One DNS name for each site. In a real fleet, each name lists all pods of one cluster.
  seeds: ["localhost:7950", "localhost:7951"]
deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    wait: 200ms
    limits: [{ unit: requests, amount: 20, window: 10s }]
