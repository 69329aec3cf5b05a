# Limits gossip to the fleet's pods, and the admin port to the cluster. The proxy port is open to all sources.
# Kubelet probes need no rule, because every NetworkPolicy implementation allows them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quotum
      app.kubernetes.io/instance: quotum
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: quotum
              app.kubernetes.io/instance: quotum
      ports:
        - port: 7946
          protocol: UDP
    - ports:
        - port: 4000
          protocol: TCP
    - from:
        - namespaceSelector: {}
      ports:
        - port: 9090
          protocol: TCP
