# A pod of 6cb9cc63 (0.8.0) wrote this folder on 2027-01-08, with this file and callers.yaml, and stopped on SIGTERM.
#
# It served two requests of 100 output tokens for each of these keys and models: `free` and `daily`, `free` and `paid`,
# `hourly` and `m`, `dollars` and `m`. Each pair has one limit, which admits five such requests. The key `jobs` started one
# background response with 400 as its `max_output_tokens`, which was still running.
preset: whole_limit
node: { name: pod-a }
deployments:
  - { id: a, model: m, upstream: 'STUB/v1', price: { input: 0, output: 10 }, reserve: bound, unlimited: true }
  - { id: b, model: jobs, upstream: 'JOBS/v1', price: { input: 0, output: 10 }, reserve: bound, unlimited: true }
  - id: c
    model: daily
    upstream: 'STUB/v1'
    price: { input: 0, output: 10 }
    limits: [{ unit: requests, amount: 5, kind: day, at_once: true }]
  - id: d
    model: paid
    upstream: 'STUB/v1'
    price: { input: 0, output: 10 }
    reserve: bound
    limits: [{ unit: usd, amount: 0.005, kind: month }]
