# For your own pods that embed quotum, such as LiteLLM with the callback. Creates the headless Service, the
# gossip key, the environment variables and a NetworkPolicy. It does not run the proxy.
#
#   openssl rand -hex 32 > deploy/embedded/gossip.key
#   kubectl apply -k deploy/embedded
#
# Then change your Deployment as shown in example.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service-headless.yaml
  - networkpolicy.yaml
# Recommended: Kubernetes discovery. Uncomment the next two lines (docs/kubernetes.md).
# With DNS alone, a pod on a lost node or in a crash loop is not confirmed dead until an operator acts.
#components:
#  - kubernetes
configMapGenerator:
  - name: quotum-env
    literals:
      - QUOTUM_CLUSTER=quotum
      - QUOTUM_SEEDS=quotum-headless:7946
      - QUOTUM_GOSSIP_KEY_FILE=/etc/quotum/gossip/gossip.key
      # BEGIN marked block. For the preset of docs/kubernetes.md without deploy/recommended, replace it with
      # `- QUOTUM_PRESET=whole_limit`.
      # A new fleet waits for its first window, which closes a daily limit for up to a day.
      - QUOTUM_FIRST_WINDOW=wait
      # END marked block
secretGenerator:
  - name: quotum-gossip
    files:
      - gossip.key
generatorOptions:
  disableNameSuffixHash: true
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
