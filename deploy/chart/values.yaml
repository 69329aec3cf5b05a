# With these defaults, the Secrets quotum-gossip and quotum-proxy, and upstream keys, the chart renders the same objects as
# `kubectl apply -k deploy/` with deploy/spread, and the config check. tests/manifests/run checks that.

# You create the Secrets with keys that let someone in, and name them in the existingSecret values. They are not part of
# the release, so `helm rollback` cannot restore a revoked key.

# As a dependency, the chart also accepts `enabled`, for the parent's `condition: quotum.enabled`.

# The name of the workload and the Service, and the prefix of the other objects. Set it in a parent chart, whose own
# objects may have the default name. Choose it before you install, because a change replaces all pods at once.
fullnameOverride: "" # Default: the release's name.
commonLabels: {} # Labels for every object and pod. A change replaces the pods.

image:
  repository: quotum
  tag: "" # Default: the chart's appVersion.
  digest: "" # sha256:..., which pins the image whatever the tag.
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicas: 3

# The contents of quotum's configuration file: helm install ... --set-file config=quotum.yaml
# Default: the example quotum.yaml in this chart.
config: ""

# Checks config and the callers file in a Job before each install and upgrade, which fails if they are invalid.
# Argo CD runs the same Job before each sync. There is no Job with embedded.enabled. Turn it off in these two cases:
# - You pipe `helm template` into `kubectl apply`.
# - The same release or sync creates the pods' pull secret, priority class or service account, or the Secret of callers
#   or monitoring, and that object does not exist yet. The Job would run before it does.
configCheck:
  enabled: true

# Set never_exceed if a limit must also hold in a network partition (docs/guarantees.md). It overrides a preset in config.
# A change replaces the proxy's pods. With embedded.enabled, restart your own.
preset: ""

gossip:
  cluster: quotum
  # Which of a lost pod's shares the other pods use: docs/failures.md. It overrides config and the preset.
  lostPods: "" # keep | reclaim | failover
  # Releases in other clusters that share the limits with this one: docs/several-clusters.md. All need the same gossip
  # key, gossip.cluster, preset, gossip.lostPods and limits. A changed seed replaces the pods.
  otherSites: []
  #  - seed: west-headless.quotum.svc.clusterset.local:7946 # A DNS name that lists that site's pods, and no others.
  #    cidrs: [10.2.0.0/16] # Its pods' address ranges, from which the NetworkPolicy admits gossip.
  # Required. A Secret with the entry gossip.key, which has 64 hex digits: openssl rand -hex 32. SECURITY.md describes rotation.
  existingSecret: ""

# Clients' API keys without limits of their own. Optional if there is a callers file.
# config must have, under proxy: credentials_file: /etc/quotum/proxy/credentials
proxy:
  existingSecret: "" # A Secret with the entry credentials, which has one key per line.

# Clients' API keys and their limits.
# config must have, under proxy: callers_file: /etc/quotum/callers/callers.yaml
callers:
  existingSecret: "" # A Secret with the entry callers.yaml.

# HTTPS on the proxy port: --set-file tls.certificate=tls.crt --set-file tls.key=tls.key
# config must have, under proxy: tls: { certificate: /etc/quotum/tls/tls.crt, key: /etc/quotum/tls/tls.key }
tls:
  certificate: "" # PEM
  key: "" # PEM
  existingSecret: "" # A Secret with the entries tls.crt and tls.key, as cert-manager writes them.

upstream:
  # Environment variables that quotum.yaml refers to as os.environ/NAME. Pods read them at startup.
  env: {} # A change replaces the pods.
  existingSecret: "" # After a change, run kubectl rollout restart.

# Writes a line of JSON for each request to the pods' standard output: docs/usage-records.md. A change replaces the pods.
usageRecords:
  enabled: false

# After SIGTERM, a pod keeps serving for lingerSeconds while the Service stops routing to it. It then waits
# up to drainSeconds for requests in flight. terminationGracePeriodSeconds is derived from both.
lingerSeconds: 5
drainSeconds: 100

# If config sets proxy.max_bodies, the memory limit must be at least 256Mi above it.
resources:
  requests:
    cpu: 250m
    memory: 256Mi
  limits:
    memory: 512Mi

# The size of the state directory, an in-memory emptyDir that counts towards the memory limit. Not used with
# persistence.enabled. docs/operating.md explains how to size both.
stateSizeLimit: 64Mi

# A persistent volume for each pod. Budgets need it, and with it long per-caller limits survive the loss of all pods.
# The pods then form a StatefulSet. Read docs/kubernetes.md before you change this in an existing release.
persistence:
  enabled: false
  size: 1Gi
  storageClass: "" # Default: the cluster's default class.

service:
  type: ClusterIP
  annotations: {}

# How pods find each other. `kubernetes` adds a Role, mounts the token and watches the API server. `dns` needs no Role, but
# a pod on a lost node or in a crash loop then keeps its share of budgets until an operator acts.
discovery: "" # kubernetes | dns. Default: kubernetes, or dns with gossip.otherSites.

# Not used with embedded.enabled.
networkPolicy:
  enabled: true
  # The clients of each port, in the format of a NetworkPolicy's `from`.
  proxyFrom: [] # Port 4000. Default: any address.
  adminFrom: [] # Port 9090, which Prometheus scrapes. Default: any pod in the cluster.
  #  - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  istioAmbient: false # Also admits the tunnel port of Istio's ambient mode, and the addresses that it gives to probes.
podDisruptionBudget:
  enabled: true
autoscaling:
  enabled: false
  minReplicas: 3
  maxReplicas: 10
  targetCPUUtilizationPercentage: 70

# Creates a ServiceMonitor, a PrometheusRule and a Grafana dashboard. Requires the Prometheus operator.
# With embedded.enabled, a PodMonitor scrapes the port named quotum-admin of your pods instead.
monitoring:
  enabled: false
  labels: {} # Labels that your Prometheus selects, such as release: prometheus.
  # A Secret with the entry key, which can only read metrics. Without it, Prometheus gets no metrics of teams.
  # The key must not end in a newline, which Prometheus cannot send. With embedded.enabled, your pods must mount the Secret.
  existingSecret: ""

# For your own pods that embed quotum, such as LiteLLM's. Installs no proxy, only the headless Service,
# the environment variables and the Role. Your pods mount the Secrets themselves.
embedded:
  enabled: false
  podLabels:
    quotum-fleet: quotum
  # Your pods' service account, which gets the Role. Default: the chart creates one, named after the release.
  serviceAccountName: ""

# For a cloud identity instead of upstream keys: docs/providers.md. Not used with embedded.enabled.
serviceAccount:
  existing: "" # The name of a service account to use instead of creating one.
  annotations: {}
  # Mounts the token even with discovery: dns. Needed to accept callers' service account tokens: docs/jwt.md.
  automountToken: false
podLabels: {}

platformUser: false # Leaves the user and group ids to the platform, as OpenShift requires.
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
env: [] # Extra environment variables, in the format of a container's env.
volumes: [] # Extra volumes, for example with a private CA certificate.
volumeMounts: []
