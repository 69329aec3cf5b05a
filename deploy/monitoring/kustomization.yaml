#   echo "key=$(openssl rand -hex 32)" > deploy/monitoring/metrics.env
#   kubectl apply -k deploy/monitoring
#
# Scrapes the proxy, sidecars, LiteLLM's callback and Envoy's rate limit service in this namespace, and adds the alert
# rules and a dashboard.
# Requires the Prometheus operator, and a Grafana that loads ConfigMaps with the label grafana_dashboard.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../chart/monitoring
  - envoy.yaml
  - litellm.yaml
# The key with which Prometheus reads the metrics of teams. It can do nothing else, and running pods pick it up.
# The operator ignores a monitor whose Secret is missing, so both are applied together.
secretGenerator:
  - name: quotum-metrics
    # Unlike `files`, this drops the line's end. Prometheus cannot scrape with a key that ends in a newline.
    envs:
      - metrics.env
generatorOptions:
  disableNameSuffixHash: true
