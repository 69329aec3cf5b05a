# Permission to list and watch the pods of this namespace, and nothing else.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
rules:
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: ratelimit
subjects:
  - kind: ServiceAccount
    name: ratelimit
