# A persistent volume for each pod's state directory. Budgets need it, and with it long per-caller limits survive the loss
# of all pods (docs/kubernetes.md). It turns the Deployment into a StatefulSet. ../kustomization.yaml enables it for the
# proxy, and ../envoy/kustomization.yaml for Envoy's rate limit service.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Deployment }
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: any
      spec:
        template:
          spec:
            volumes:
              - { name: state, $patch: delete }
  - target: { kind: Deployment, name: quotum }
    patch: |
      - { op: add, path: /spec/serviceName, value: quotum-headless }
  - target: { kind: Deployment, name: ratelimit }
    patch: |
      - { op: add, path: /spec/serviceName, value: ratelimit-headless }
  - target: { kind: Deployment }
    path: statefulset.yaml
    options: { allowKindChange: true }
