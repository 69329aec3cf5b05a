# The objects of deploy/envoy. docs/envoy.md shows how to add your image and rules.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../envoy
