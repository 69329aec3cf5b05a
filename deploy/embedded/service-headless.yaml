# Peer discovery: the Service's DNS name resolves to every pod with this fleet's label, ready or not.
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
    quotum-fleet: quotum
  ports:
    - name: gossip
      port: 7946
      targetPort: 7946
      protocol: UDP
