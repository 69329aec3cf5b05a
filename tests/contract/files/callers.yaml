callers:
  - each: key
    limits: [{ unit: tokens, amount: 20000, window: 60s }, { unit: requests, amount: 30, window: 1h }]
  - each: user
    limits: [{ unit: tokens, amount: 20000, window: 60s, kind: sliding, parts: 4 }]
  - each: [team, model]
    limits: [{ unit: tokens, amount: 100000, kind: day, time_zone: Europe/Berlin }]
  - each: tier
    limits: [{ unit: tokens, amount: 60000, window: 60s, kind: bucket, burst: 30000 }]
keys:
  - sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90
    user: alice
    team: research
    labels: { tier: gold }
    limits: [{ unit: tokens, amount: 50000, window: 60s }]
  - sha256: 4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889
    gateway: { user: x-user-id, team: x-team }
