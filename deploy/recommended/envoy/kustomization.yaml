# deploy/envoy with the preset whole_limit and Kubernetes discovery. docs/envoy.md shows how to add your image and rules.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../envoy
components:
  - ../../envoy/kubernetes
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: ratelimit
      spec:
        template:
          spec:
            containers:
              - name: ratelimit
                env:
                  - { name: QUOTUM_FIRST_WINDOW, $patch: delete }
                  - { name: QUOTUM_PRESET, value: whole_limit }
