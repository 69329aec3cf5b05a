deployments:
  - id: cloud
    model: chat
    upstream: http://127.0.0.1:4010/v1?fault=500    # the stub fails every request to this URL
    price: { input: 2.50, output: 10 }
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
    retries: 1
    fallbacks: [local]
  - id: vllm
    model: local
    upstream: http://127.0.0.1:4010/v1
    price: { input: 0, output: 0 }
    unlimited: true
