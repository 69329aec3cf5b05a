# Limits gossip to the fleet's pods, and allows all TCP traffic. If your pods receive other UDP traffic,
# add a rule for it.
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
      quotum-fleet: quotum
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              quotum-fleet: quotum
      ports:
        - port: 7946
          protocol: UDP
    - ports:
        - protocol: TCP
