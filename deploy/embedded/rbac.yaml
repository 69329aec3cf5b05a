# Permission to list and watch the pods of this namespace, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
rules:
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: quotum
subjects:
  - kind: ServiceAccount
    name: quotum
