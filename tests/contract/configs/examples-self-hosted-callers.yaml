callers:
  - { each: team, limits: [{ unit: tokens, amount: 100000, window: 60s }] }
  - { each: team, only: batch, max_parallel_requests: 2, wait: 2m }
keys:
