proxy:
  callers_file: callers.yaml
  usage_log: records.jsonl
deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1
    price: { input: 2.50, cached_input: 1.25, output: 10 }  # dollars per million tokens
    limits:
      - { unit: tokens, amount: 100000, window: 60s }
      - { unit: usd, amount: 2000, kind: month }
