preset: whole_limit
deployments:
  - model: llama
    upstream: https://gateway.corp.example/v1
    tls:
      ca: ca.crt
      certificate: tls.crt
      key: tls.key     # optional if the certificate's file has the key
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
