# Patch: the service account's token, and the label selector of the fleet's pods.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quotum
spec:
  template:
    spec:
      automountServiceAccountToken: true
      containers:
        - name: quotum
          env:
            - name: QUOTUM_PODS
              value: app.kubernetes.io/name=quotum,app.kubernetes.io/instance=quotum
            - name: QUOTUM_CONTAINER
              value: quotum
            - name: QUOTUM_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
