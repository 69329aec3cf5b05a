callers:
  - each: team
    limits: [{ unit: tokens, amount: 20000, window: 60s }]
  - each: team
    only: [search]                   # each team in this list gets this limit instead
    limits: [{ unit: tokens, amount: 300, window: 60s }]
  - each: [user, model]
    limits: [{ unit: requests, amount: 500, window: 1h }]
