# helm template --no-hooks quotum deploy/chart, case `persistent` of tests/manifests/check.py; written by it.
apiVersion: v1
data:
  quotum.yaml: "# quotum's configuration: deployments and their limits. The manifests set names, ports, seeds and keys\n# through environment variables. Pods reload this file within two minutes of `kubectl apply`. If it is\n# invalid, they keep the previous version and report the error in the log and in `quotum status`.\n# To validate it first: quotum check-config --offline quotum.yaml\nproxy:\n  credentials_file: /etc/quotum/proxy/credentials\n  max_bodies: 256MiB # Keep the container's memory limit 256Mi above this.\ndeployments:\n  - id: gpt-4o-eastus\n    model: gpt-4o # The model name that callers use.\n    upstream: https://api.openai.com/v1\n    # provider: openai # Recommended: count tokens as the provider does (docs/providers.md).\n    api_key: os.environ/UPSTREAM_API_KEY # From the Secret with the upstream API keys.\n    limits:\n      - { unit: tokens, amount: 100000, window: 60s }\n      - { unit: requests, amount: 600, window: 60s }\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  maxReplicas: 10
  minReplicas: 3
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: quotum
  targetCPUUtilizationPercentage: 70
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: quotum
          app.kubernetes.io/name: quotum
    ports:
    - port: 7946
      protocol: UDP
  - ports:
    - port: 4000
      protocol: TCP
  - from:
    - namespaceSelector: {}
    ports:
    - port: 9090
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
  policyTypes:
  - Ingress
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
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
data:
  UPSTREAM_API_KEY: YS1rZXk=
kind: Secret
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum-upstream
type: Opaque
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  ports:
  - name: proxy
    port: 4000
    protocol: TCP
    targetPort: proxy
  selector:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  type: ClusterIP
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
    targetPort: gossip
  - name: admin
    port: 9090
    protocol: TCP
    targetPort: admin
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
  serviceName: quotum-headless
  template:
    metadata:
      annotations:
        checksum/upstream: 53b317ab85f01aba616115b20e05146fecb210be22aec75b1da426212d0043db
      labels:
        app.kubernetes.io/instance: quotum
        app.kubernetes.io/name: quotum
    spec:
      automountServiceAccountToken: true
      containers:
      - args:
        - serve
        env:
        - name: QUOTUM_PODS
          value: app.kubernetes.io/name=quotum,app.kubernetes.io/instance=quotum
        - name: QUOTUM_CONTAINER
          value: quotum
        - name: QUOTUM_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: QUOTUM_CONFIG
          value: /etc/quotum/config/quotum.yaml
        - name: QUOTUM_NODE
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: QUOTUM_CLUSTER
          value: quotum
        - name: QUOTUM_GOSSIP_ADVERTISE
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: QUOTUM_SEEDS
          value: quotum-headless:7946
        - name: QUOTUM_GOSSIP_KEY_FILE
          value: /etc/quotum/gossip/gossip.key
        - name: QUOTUM_METRICS_CREDENTIALS_FILE
          value: /etc/quotum/metrics/key
        - name: QUOTUM_LINGER
          value: 5s
        - name: QUOTUM_DRAIN
          value: 100s
        - name: QUOTUM_STATE_DIR
          value: /var/lib/quotum
        envFrom:
        - secretRef:
            name: quotum-upstream
            optional: true
        image: quotum:0.9.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: admin
          periodSeconds: 10
          timeoutSeconds: 5
        name: quotum
        ports:
        - containerPort: 4000
          name: proxy
          protocol: TCP
        - containerPort: 9090
          name: admin
          protocol: TCP
        - containerPort: 7946
          name: gossip
          protocol: UDP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: admin
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 250m
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /etc/quotum/config
          name: config
          readOnly: true
        - mountPath: /etc/quotum/gossip
          name: gossip
          readOnly: true
        - mountPath: /etc/quotum/proxy
          name: proxy
          readOnly: true
        - mountPath: /etc/quotum/metrics
          name: metrics
          readOnly: true
        - mountPath: /var/lib/quotum
          name: state
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: quotum
      terminationGracePeriodSeconds: 120
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - configMap:
          name: quotum
        name: config
      - name: gossip
        secret:
          defaultMode: 288
          secretName: quotum-gossip
      - name: proxy
        secret:
          defaultMode: 288
          secretName: quotum-proxy
      - name: metrics
        secret:
          defaultMode: 288
          optional: true
          secretName: quotum-metrics
  volumeClaimTemplates:
  - metadata:
      name: state
    spec:
      accessModes:
      - ReadWriteOnce
      resources:
        requests:
          storage: 2Gi
      storageClassName: fast
