# For your own pods that embed quotum, such as LiteLLM with the callback. Creates the headless Service, the
# gossip key, the environment variables and a service account that may watch pods. It does not run the proxy.
#
#   openssl rand -hex 32 > deploy/embedded/gossip.key
#   kubectl apply -k deploy/embedded
#
# Then change your Deployment as shown in example.yaml. Give your pods `serviceAccountName: quotum`, or name their own
# service account in the RoleBinding of rbac.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service-headless.yaml
  - serviceaccount.yaml
  - rbac.yaml
configMapGenerator:
  - name: quotum-env
    literals:
      - QUOTUM_CLUSTER=quotum
      - QUOTUM_SEEDS=quotum-headless:7946
      - QUOTUM_GOSSIP_KEY_FILE=/etc/quotum/gossip/gossip.key
      - QUOTUM_PODS=quotum-fleet=quotum
secretGenerator:
  - name: quotum-gossip
    files:
      - gossip.key
generatorOptions:
  disableNameSuffixHash: true
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
