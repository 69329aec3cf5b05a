callers:
  - { each: team, max_parallel_requests: 10, wait: 30s }
  - { each: user, max_parallel_requests: 2, wait: 30s }
