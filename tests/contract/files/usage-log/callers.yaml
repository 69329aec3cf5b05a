callers:
  - { each: user, only: [daily], limits: [{ unit: requests, amount: 5, kind: day, time_zone: Asia/Tokyo }] }
  - { each: user, only: [hourly], limits: [{ unit: requests, amount: 5, window: 1h }] }
  - { each: user, only: [dollars], limits: [{ unit: usd, amount: 0.005, kind: month }] }
  - { each: [team, model], limits: [{ unit: output_tokens, amount: 500, kind: week }] }
keys:
  - { sha256: 6f31304cdfd0a3a6362bffbc6dc4f33ecb20221b84f79cf0137b7dc0f5d3a616, user: daily }
  - { sha256: 2b2a51df70a161c58c625648d5a5b96aa372e3b51498765c2dd8a592b1b5adf3, user: hourly }
  - { sha256: d444019213e4ac99b381c9fc1d7d05d1a48c45d8e9a9eb8ed1dec0d12f3467b2, user: dollars }
  - { sha256: ca8b22d0db83a22db163b560b3e4e51527e533d31d067b614a0c33c4d2df8432, team: red } # team
  - { sha256: ad95d5fa651ba86d8923fe1238d24a4f1988a752acfe426ac72ac7c04471bc17 } # free
  - sha256: 5b3975651c3cab92d044c096dc30a1c2d9525497457472de48c51ecb363d1f4a # own
    limits: [{ unit: requests, amount: 5, kind: year }]
