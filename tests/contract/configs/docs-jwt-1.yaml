issuers:
  - issuer: https://login.example.invalid/realms/acme
    audiences: [quotum]
    claims: { user: sub, team: groups }
    require: { groups: ai-users }
    teams: [research, sales]    # a user in neither gets 403
