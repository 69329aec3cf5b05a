# helm template --no-hooks quotum deploy/chart, case `embedded` of tests/manifests/check.py; written by it.
apiVersion: v1
data:
  QUOTUM_CLUSTER: quotum
  QUOTUM_GOSSIP_KEY_FILE: /etc/quotum/gossip/gossip.key
  QUOTUM_PODS: quotum-fleet=quotum
  QUOTUM_SEEDS: quotum-headless:7946
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum-env
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: quotum
subjects:
- kind: ServiceAccount
  name: quotum
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: directory
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum-headless
spec:
  clusterIP: None
  ports:
  - name: gossip
    port: 7946
    protocol: UDP
    targetPort: 7946
  publishNotReadyAddresses: true
  selector:
    quotum-fleet: quotum
---
apiVersion: v1
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
