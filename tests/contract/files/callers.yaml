callers:
  - each: key
    limits: [{ unit: tokens, amount: 20000, window: 60s }, { unit: requests, amount: 30, window: 1h }]
  - each: user
    limits: [{ unit: tokens, amount: 20000, window: 60s, kind: sliding, parts: 4 }]
  - each: [team, model]
    limits: [{ unit: tokens, amount: 100000, kind: day, time_zone: Europe/Berlin }]
  - each: tier
    limits: [{ unit: tokens, amount: 60000, window: 60s, kind: bucket, burst: 30000 }]
  - each: user
    only: [alice]
    max_parallel_requests: 4
    limits: [{ unit: usd, amount: 200, kind: month, time_zone: Asia/Tokyo }, { unit: tokens, amount: 9000, kind: week, mode: observe }]
  - { each: team, mode: observe, limits: [{ unit: requests, amount: 9000, kind: year }] }
  - { each: team, only: [interns], models: [m] }
  - { each: user, only: [mallory], blocked: true }
  - { each: user, only: ["job-*"], expires: 2099-01-01, max_parallel_requests: 2, wait: 1m }
  - { each: [user, model_group], limits: [{ unit: requests, amount: 10, window: 1h }] }
model_groups: { premium: [m] }
overruns: repay
missing_label: reject
issuers:
  - issuer: https://login.example.invalid/realms/acme
    audiences: [quotum]
    claims: { user: sub, team: groups, class: [app, tier] }
    require: { groups: ai-users }
    teams: [research]
    shared_names: true
    jwks_uri: https://login.example.invalid/keys
keys:
  - sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9
    name: bob
    expires: 2099-01-01
    models: [m]
    mode: observe
    max_parallel_requests: 2
  - sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90
    user: alice
    team: research
    labels: { tier: gold }
    limits: [{ unit: tokens, amount: 50000, window: 60s }]
  - sha256: 4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889
    gateway: { user: x-user-id, team: x-team }
