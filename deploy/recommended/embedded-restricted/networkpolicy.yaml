# Allows gossip between the fleet's pods. All other incoming traffic needs a policy of your own.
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
