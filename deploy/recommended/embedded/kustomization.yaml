# The objects of deploy/embedded, for sidecars, LiteLLM's callback and the library.
#
#   openssl rand -hex 32 > deploy/embedded/gossip.key
#   kubectl apply -k deploy/recommended/embedded
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../embedded
