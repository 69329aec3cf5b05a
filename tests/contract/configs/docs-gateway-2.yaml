# callers.yaml
callers:
  - { each: team, limits: [{ unit: tokens, amount: 50000, window: 60s }] }
  - { each: user, limits: [{ unit: usd, amount: 200, kind: month }] }
keys:
