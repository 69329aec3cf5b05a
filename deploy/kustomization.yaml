# kubectl apply -k deploy/
#
# The proxy with a plain list of clients' API keys. For one with a callers file, use recommended/proxy (docs/kubernetes.md).
#
# First create gossip.key (openssl rand -hex 32), credentials (one API key per line) and upstream.env
# (UPSTREAM_API_KEY=...). Set your image below, and put your deployments and limits into chart/quotum.yaml.
# Requires kubectl 1.21 or later.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - base
# From Kubernetes 1.27, uncomment the next two lines. The third gives each pod a persistent volume, which budgets need.
#components:
#  - spread
#  - persistent
configMapGenerator:
  - name: quotum
    files:
      - chart/quotum.yaml
secretGenerator:
  - name: quotum-gossip
    files:
      - gossip.key
  - name: quotum-proxy
    files:
      - credentials
      # Keys with limits of their own. Also set proxy.callers_file to /etc/quotum/proxy/callers.yaml.
      # - callers.yaml
  - name: quotum-upstream
    envs:
      - upstream.env
# Pods reload the configuration, gossip key and credentials while they run. A hash suffix in the names would
# restart them on every change, and `kubectl rollout undo` would restore revoked keys.
generatorOptions:
  disableNameSuffixHash: true
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
images:
  - name: quotum
    newName: quotum
    newTag: 0.9.0
