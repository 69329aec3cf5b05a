# Only a pod that asks for the token gets it, as those of deployment.yaml do.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
automountServiceAccountToken: false
