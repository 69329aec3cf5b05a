preset: whole_limit
node:
  name: pod-a
  state_dir: /var/lib/quotum
  clock_ahead: 50ms
  max_callers: 100000
gossip:
  cluster: quotum
  listen: "[::]:7946"
  advertise: 10.0.0.7:7946
  seeds: ["quotum-headless:7946"]
  interval: 100ms
  key_file: /etc/quotum/gossip.key        # openssl rand -hex 32
  pods: app.kubernetes.io/name=quotum
  insecure: false
  absent_for: 5m
  lost_pods: keep
  on_silence: fair_share
  patience: 30s
  first_window: admit
proxy:
  listen: "[::]:4000"
  credentials_file: /etc/quotum/credentials
  callers_file: /etc/quotum/callers.yaml
  open: false
  upstream_http: auto
  tls:
    certificate: /etc/quotum/tls/tls.crt
    key: /etc/quotum/tls/tls.key
  upstream_ca: /etc/quotum/upstream-ca.pem
  forward_proxy: environment
  cors_origins: ["https://chat.example.invalid"]
  uncharged: false
  usage_log: stdout
  linger: 0s
  drain: 10m
  max_body: 32MiB
  max_bodies: 1GiB
  max_connections: 10000
  max_streams: 250
  max_headers: 100
  max_header_bytes: 64KiB
  timeouts:
    handshake: 10s
    header: 10s
    body: 5m
    body_idle: 30s
    unread: 2m
    idle: 75s
admin:
  credentials_file: /etc/quotum/credentials
  listen: "[::]:9090"
rls:
  listen: "[::]:8081"
  http: "[::]:8080"
  rules: /srv/runtime_data/current/config
  domains: { llm: { charge: always } }
litellm_config: /etc/litellm/config.yaml
prices_file: /etc/quotum/prices.json
deployments:
  - id: gpt-4o-eastus
    model: gpt-4o                         # the name callers use
    upstream_model: gpt-4o-2024-11-20
    upstream: https://example.invalid/v1
    provider: openai
    api_key: os.environ/AZURE_KEY
    tls:
      ca: /etc/quotum/gateway/ca.crt
      certificate: /etc/quotum/gateway/tls.crt
      key: /etc/quotum/gateway/tls.key
    headers: {}                           # such as { x-tenant: research }
    auth: api_key
    timeouts:
      connect: 5s
      first_byte: 10m
      idle: 10m
      keep_alive: 4s
    limits:
      - { unit: tokens, amount: 100000, window: 60s, kind: fixed }
      - { unit: requests, amount: 600, window: 60s, kind: sliding, parts: 4 }
      - { unit: output_tokens, amount: 20000, window: 60s, kind: bucket, burst: 5000 }
      - { unit: tokens, amount: 50000000, kind: day, time_zone: UTC, at_once: false }
      - { unit: usd, amount: 2000, kind: month }
    max_parallel_requests: 64
    budget_id: azure
    price: { input: 2.50, output: 10 }
    base_model: gpt-4o
    limit_id: gpt-4o
    classes: { prod: 7, dev: 3, batch: 0 }
    class_from: key
    mode: strict                          # or { elastic: { beta: 0.05 } }, { sum: { margin: auto } }, observe
    wait: 5s
    burst_wait: 50s
    edge: 50ms
    reserve: auto
    tokenizer: auto
    default_max_tokens: 4096
    unreported: reserved
    abandoned: reserved
    stream_options: auto
    weights:
      cached_input: 1
      output: 1
    weight: 100
    order: 1
    unlimited: false
    aliases: []
    fallbacks: [claude]                   # this model is in litellm_config
    retries: 0
    retries_by_status: { 429: 2 }
    allowed_failures: 3
    cooldown: 30s
    session_affinity: false
