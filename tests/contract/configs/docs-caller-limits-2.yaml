callers:
  - each: team
    limits:
      - { unit: tokens, amount: 20000, window: 60s }
      - { unit: requests, amount: 5000, window: 1h }
  - each: team
    only: [research]
    expires: 2099-02-01T18:00:00-05:00
    limits:
      - { unit: tokens, amount: 60000, window: 60s }
      - { unit: requests, amount: 5000, window: 1h }    # unchanged, but must be repeated
