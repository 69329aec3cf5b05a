# The objects that both values files refer to: deploy/embedded with Kubernetes discovery. See docs/litellm.md.
#
#   openssl rand -hex 32 > deploy/embedded/gossip.key
#   kubectl apply -k deploy/litellm
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../embedded
# Remove these two lines if you have enabled the same component in ../embedded/kustomization.yaml.
components:
  - ../embedded/kubernetes
configMapGenerator:
  - name: quotum-env
    behavior: merge
    literals:
      # A new fleet serves at once, and counts the current windows from zero. `wait` would close a model with `rpd` or
      # `tpd` until its day ends (docs/operating.md).
      - QUOTUM_FIRST_WINDOW=admit
      # The other pods use a lost pod's share. Write `keep` if a limit must hold in a partition (docs/operating.md).
      - QUOTUM_LOST_PODS=reclaim
generatorOptions:
  disableNameSuffixHash: true
