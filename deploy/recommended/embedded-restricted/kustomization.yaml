# ../embedded for pods that a NetworkPolicy of your own restricts. Policies add up, so this one allows only gossip.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../embedded
patches:
  - target: { kind: NetworkPolicy, name: quotum }
    patch: |
      - { op: remove, path: /spec/ingress/1 }
