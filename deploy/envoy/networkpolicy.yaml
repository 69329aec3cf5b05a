# Gossip is limited to the fleet's pods, and the admin port to the cluster. Rate limit requests are accepted from
# anywhere, because an Envoy may run in the host's network.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: ratelimit
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: ratelimit
      ports:
        - port: 7946
          protocol: UDP
    - ports:
        - port: 8081
          protocol: TCP
        - port: 8080
          protocol: TCP
    - from:
        - namespaceSelector: {}
      ports:
        - port: 9090
          protocol: TCP
