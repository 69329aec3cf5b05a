callers:
  - { each: team, only: [batch], max_parallel_requests: 3, wait: 9m }
