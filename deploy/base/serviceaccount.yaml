# The token is not mounted, because quotum uses the Kubernetes API only if ../kubernetes is enabled.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
automountServiceAccountToken: false
