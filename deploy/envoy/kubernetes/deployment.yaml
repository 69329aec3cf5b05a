# Patch: the service account's token, and the label selector of the fleet's pods.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ratelimit
spec:
  template:
    spec:
      serviceAccountName: ratelimit
      automountServiceAccountToken: true
      containers:
        - name: ratelimit
          env:
            - name: QUOTUM_PODS
              value: app.kubernetes.io/name=ratelimit
            - name: QUOTUM_CONTAINER
              value: ratelimit
