# quotum.yaml
preset: whole_limit
node: { name: pod-a, state_dir: state }      # keeps the month's usage across restarts
proxy:
  listen: 127.0.0.1:4000
  callers_file: callers.yaml
  usage_log: records.jsonl
admin: { listen: "127.0.0.1:9090" }
deployments:
  - id: openai
    model: gpt-4o
    upstream: http://127.0.0.1:4010/v1       # the stub; later your provider, with `api_key` and `provider`
    price: { input: 2.50, output: 10 }       # dollars per million tokens
    limits:
      - { unit: tokens, amount: 100000, window: 60s }
      - { unit: usd, amount: 2000, kind: month }
