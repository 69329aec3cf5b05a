callers:
  - { each: user, only: [hourly], limits: [{ unit: requests, amount: 5, window: 1h }] }
  - { each: user, only: [dollars, jobs], limits: [{ unit: usd, amount: 0.005, kind: month }] }
keys:
  - { sha256: ad95d5fa651ba86d8923fe1238d24a4f1988a752acfe426ac72ac7c04471bc17, user: free }
  - { sha256: 2b2a51df70a161c58c625648d5a5b96aa372e3b51498765c2dd8a592b1b5adf3, user: hourly }
  - { sha256: d444019213e4ac99b381c9fc1d7d05d1a48c45d8e9a9eb8ed1dec0d12f3467b2, user: dollars }
  - { sha256: 5d9a17cb70b9733aadc073a44c21889d33325874c51f9c0c461de3e61a2425eb, user: jobs }
