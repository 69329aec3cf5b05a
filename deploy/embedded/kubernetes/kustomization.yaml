# Discovery through the API server. ../kustomization.yaml enables it.
#
# Give your pods `serviceAccountName: quotum`, or name their own service account in the RoleBinding of rbac.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - rbac.yaml
configMapGenerator:
  - name: quotum-env
    behavior: merge
    literals:
      - QUOTUM_PODS=quotum-fleet=quotum
generatorOptions:
  disableNameSuffixHash: true
