# Discovery through the API server, as a component for overlays of ../base.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rbac.yaml
patches:
  - path: deployment.yaml
  # Without a namespace, the subject is the account in the RoleBinding's own namespace.
  - target: { kind: RoleBinding, name: quotum }
    patch: |
      - { op: remove, path: /subjects/0/namespace }
