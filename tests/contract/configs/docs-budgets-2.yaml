model_groups:
  premium: ["claude-opus-*", gpt-5-pro]
callers:
  - each: [user, team]
    limits: [{ unit: usd, amount: 200, kind: month }]
  - each: [user, team]
    only: [{ user: "*", team: research }]
    limits: [{ unit: usd, amount: 500, kind: month }]
  - each: [user, team]
    only: [{ user: alice, team: research }]
    expires: 2099-02-01
    limits: [{ unit: usd, amount: 2000, kind: month }]
  - each: [user, model_group]
    limits: [{ unit: usd, amount: 50, kind: month }]
