# FOLDER stands for the folder of this file.
proxy: { callers_file: "FOLDER/callers.yaml" }
rls:
  rules: "FOLDER/rules.yaml"
  domains: { api: { charge: reserve }, other: { charge: always } }
preset: whole_limit
deployments:
  - model: m
    upstream: http://127.0.0.1:1/v1
    price: { input: 2.50, cached_input: 1.25, output: 10 }
    session_affinity: true
    classes: { prod: 7, dev: 3, batch: 0 }
    limits:
      - { unit: tokens, amount: 100000, window: 60s, kind: fixed }
      - { unit: input_tokens, amount: 100000, window: 60s, kind: { sliding: { parts: 4 } } }
      - { unit: output_tokens, amount: 100000, window: 60s, kind: { bucket: { burst: 50000 } } }
      - { unit: requests, amount: 100000, kind: day, time_zone: Europe/Berlin }
      - { unit: requests, amount: 600, window: 60s, kind: bucket }
