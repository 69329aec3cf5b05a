# The objects that both values files refer to: deploy/embedded with Kubernetes discovery.
# docs/litellm.md installs deploy/recommended/embedded instead, which has the same objects and the preset.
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
      # BEGIN marked block. For the preset of docs/litellm.md without deploy/recommended, replace it with
      # `- QUOTUM_PRESET=whole_limit` and `- QUOTUM_FIRST_WINDOW=`.
      - QUOTUM_FIRST_WINDOW=admit
      - QUOTUM_LOST_PODS=reclaim
      # END marked block
generatorOptions:
  disableNameSuffixHash: true
