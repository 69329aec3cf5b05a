# helm template --no-hooks quotum deploy/chart, case `secrets-of-your-own` of tests/manifests/check.py; written by it.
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
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  minReadySeconds: 10
  replicas: 3
  selector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: quotum
        app.kubernetes.io/name: quotum
    spec:
      automountServiceAccountToken: false
      containers:
      - args:
        - serve
        env:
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
          value: 10s
        - name: QUOTUM_DRAIN
          value: 285s
        - name: QUOTUM_STATE_DIR
          value: /var/lib/quotum
        envFrom:
        - secretRef:
            name: our-upstream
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
      terminationGracePeriodSeconds: 310
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        matchLabelKeys:
        - pod-template-hash
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        matchLabelKeys:
        - pod-template-hash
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
          secretName: our-gossip
      - name: proxy
        secret:
          defaultMode: 288
          secretName: our-proxy
      - name: metrics
        secret:
          defaultMode: 288
          optional: true
          secretName: quotum-metrics
      - emptyDir:
          medium: Memory
          sizeLimit: 64Mi
        name: state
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
