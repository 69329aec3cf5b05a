# Envoy's rate limit service in three pods, without Redis (docs/envoy.md).
#
#   openssl rand -hex 32 > deploy/envoy/gossip.key
#   kubectl apply -k deploy/envoy
#
# Replace rules.yaml with one or more of your own rule files. Point Envoy's rate limit filter at the Service
# `ratelimit` on port 8081. istio.yaml shows how to do that in Istio.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - deployment.yaml
  - services.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
  - serviceaccount.yaml
  - rbac.yaml
# From Kubernetes 1.27, uncomment the next two lines. The third gives each pod a persistent volume (docs/kubernetes.md).
#components:
#  - ../spread
#  - ../persistent
configMapGenerator:
  - name: ratelimit-rules
    files:
      - rules.yaml
secretGenerator:
  - name: ratelimit-gossip
    files:
      - gossip.key
generatorOptions:
  disableNameSuffixHash: true
images:
  - name: quotum
    newName: registry.example.com/quotum
    newTag: 0.9.0
