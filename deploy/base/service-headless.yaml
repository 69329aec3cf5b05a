# Peer discovery: the Service's DNS name resolves to every pod. publishNotReadyAddresses is required,
# because a pod must find its peers before it can become ready.
apiVersion: v1
kind: Service
metadata:
  name: quotum-headless
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/component: directory
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
  ports:
    - name: gossip
      port: 7946
      targetPort: gossip
      protocol: UDP
    # Prometheus scrapes through this Service, so that pods that are not ready are scraped too.
    - name: admin
      port: 9090
      targetPort: admin
      protocol: TCP
