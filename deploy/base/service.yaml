# The Service that callers send their requests to.
apiVersion: v1
kind: Service
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
  ports:
    - name: proxy
      port: 4000
      targetPort: proxy
      protocol: TCP
