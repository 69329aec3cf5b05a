callers:
  - { each: user, limits: [{ unit: usd, amount: 0.02, kind: month }] }
keys:
