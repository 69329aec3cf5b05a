# All objects except the ConfigMap and Secrets, which ../kustomization.yaml generates.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - serviceaccount.yaml
  - rbac.yaml
  - deployment.yaml
  - service-headless.yaml
  - service.yaml
  - poddisruptionbudget.yaml
  - networkpolicy.yaml
