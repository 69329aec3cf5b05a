issuers:
  - issuer: https://kubernetes.default.svc.cluster.local
    audiences: [quotum]
    jwks_uri: https://kubernetes.default.svc/openid/v1/jwks
    ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
    token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
    claims: { team: [kubernetes.io, namespace] }
callers:
  - { each: team, limits: [{ unit: tokens, amount: 20000, window: 60s }] }
