callers:
  - { each: team, limits: [{ unit: requests, amount: 10, window: 60s }] }
  - { each: team, only: search, limits: [{ unit: requests, amount: 20, window: 60s }] }
keys:
