# With these and a key, credentials and upstream keys, the chart gives what
# `kubectl apply -k deploy/` gives; a gate compares them.

image:
  repository: quotum
  tag: "" # Default: the chart's appVersion.
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicas: 3

# quotum's own configuration, as text: helm install ... --set-file config=quotum.yaml
# Default: quotum.yaml of this chart, which is an example.
config: ""

gossip:
  cluster: quotum
  # 64 hex digits, one key a line: openssl rand -hex 32. An install needs one of the two.
  # An upgrade without a key keeps the installed one; docs/kubernetes.md describes rotation.
  key: ""
  existingSecret: "" # With the entry gossip.key.

proxy:
  # What callers may present, one a line. One of the two is needed, unless callers has all the API keys.
  credentials: ""
  existingSecret: "" # With the entry credentials.

# API keys and their limits: --set-file callers.file=callers.yaml
# config must have, under proxy: callers_file: /etc/quotum/callers/callers.yaml
callers:
  file: ""
  existingSecret: "" # With the entry callers.yaml.

# HTTPS on the proxy port: --set-file tls.certificate=tls.crt --set-file tls.key=tls.key
# config must have, under proxy: tls: { certificate: /etc/quotum/tls/tls.crt, key: /etc/quotum/tls/tls.key }
tls:
  certificate: "" # PEM
  key: "" # PEM
  existingSecret: "" # With the entries tls.crt and tls.key, as cert-manager writes them.

upstream:
  # Variables that quotum.yaml names with os.environ/NAME. They are read at a pod's start.
  env: {} # A change replaces the pods.
  existingSecret: "" # After a change, run kubectl rollout restart.

# After SIGTERM: how long the service may take to hear of it, while requests are still served, and
# how long those in flight may take then. The grace period follows from them.
lingerSeconds: 5
drainSeconds: 100

# The memory limit must hold proxy.max_bodies and 256Mi.
resources:
  requests:
    cpu: 250m
    memory: 256Mi
  limits:
    memory: 512Mi

service:
  type: ClusterIP
  annotations: {}

# How a pod finds the others: by the headless name, or `kubernetes`, by the API server too: peers are
# seen within a second, and a pod that crashed is proven gone. It needs a Role and the pod's token.
discovery: dns # dns | kubernetes

networkPolicy:
  enabled: true
podDisruptionBudget:
  enabled: true
autoscaling:
  enabled: false
  minReplicas: 3
  maxReplicas: 10
  targetCPUUtilizationPercentage: 70

# ServiceMonitor, PrometheusRule and dashboard, where the Prometheus operator is installed.
monitoring:
  enabled: false
  labels: {} # What your Prometheus selects, such as release: prometheus.

# For pods that carry quotum inside (LiteLLM): only directory, key, environment and network policy.
embedded:
  enabled: false
  podLabels:
    quotum-fleet: quotum
  # With discovery: kubernetes, your pods' service account. Default: the chart creates one, named after the release.
  serviceAccountName: ""

# For a cloud identity instead of upstream keys: docs/cloud-identity.md. Not used with embedded.enabled.
serviceAccount:
  annotations: {}
podLabels: {}

podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
env: [] # Further variables, as a container has them.
volumes: [] # Further ones, such as a private certificate authority.
volumeMounts: []
