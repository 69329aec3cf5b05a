callers:
  - each: user
    limits: [{ unit: usd, amount: 200, kind: month, time_zone: Asia/Tokyo }]
