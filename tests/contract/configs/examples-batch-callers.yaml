callers:
  - { each: team, limits: [{ unit: usd, amount: 3, kind: month }] }
keys:
