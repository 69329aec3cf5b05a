# deploy/embedded with the preset whole_limit and Kubernetes discovery, for sidecars, LiteLLM's callback and the library.
#
#   openssl rand -hex 32 > deploy/embedded/gossip.key
#   kubectl apply -k deploy/recommended/embedded
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../embedded
components:
  - ../../embedded/kubernetes
patches:
  - target: { kind: ConfigMap, name: quotum-env }
    patch: |
      - { op: remove, path: /data/QUOTUM_FIRST_WINDOW }
      - { op: add, path: /data/QUOTUM_PRESET, value: whole_limit }
