# Keeps the pods of the proxy or of Envoy's rate limit service on separate nodes through a rollout. Without it, the
# scheduler also counts the pods that are about to stop. Requires Kubernetes 1.27.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Deployment, name: quotum|ratelimit }
    patch: |
      - { op: add, path: /spec/template/spec/topologySpreadConstraints/0/matchLabelKeys, value: [pod-template-hash] }
      - { op: add, path: /spec/template/spec/topologySpreadConstraints/1/matchLabelKeys, value: [pod-template-hash] }
