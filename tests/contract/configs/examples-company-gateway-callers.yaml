missing_label: reject
issuers:
  - issuer: https://login.example.invalid
    jwks_file: jwks.json  # `run` creates it. A real issuer's keys are discovered, so remove this line
    audiences: [quotum]
    claims: { user: sub, team: groups }
    require: { groups: ai-users }
    teams: [research, sales]
callers:
  - { each: team, limits: [{ unit: tokens, amount: 50000, window: 60s }] }
  - { each: user, limits: [{ unit: usd, amount: 200, kind: month }] }
  - { each: user, only: trial, limits: [{ unit: usd, amount: 0.01, kind: month }] }
keys:
