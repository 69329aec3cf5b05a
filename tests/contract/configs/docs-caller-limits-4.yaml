callers:
  - { each: user, limits: [{ unit: tokens, amount: 20000, window: 60s }] }
keys:
  - sha256: 49ffead3de7c4c5710ecb4eb59711106313384fefea479cab41aab6a4885f2fb
    gateway: { user: x-user-id, team: x-team }
