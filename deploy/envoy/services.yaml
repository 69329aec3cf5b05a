# The Service that Envoy calls.
apiVersion: v1
kind: Service
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
spec:
  selector:
    app.kubernetes.io/name: ratelimit
  ports:
    - name: grpc
      port: 8081
      targetPort: grpc
    - name: http
      port: 8080
      targetPort: http
---
# Peer discovery. It also lists pods that are not ready, because a pod needs its peers to become ready.
apiVersion: v1
kind: Service
metadata:
  name: ratelimit-headless
  labels:
    app.kubernetes.io/name: ratelimit
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ratelimit
  ports:
    - name: gossip
      port: 7946
      protocol: UDP
      targetPort: gossip
