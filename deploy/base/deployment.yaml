apiVersion: apps/v1
kind: Deployment
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  replicas: 3
  # A new pod gets its first share up to 6 s after it is ready, and uses its peers' quota until then.
  # If all pods were replaced within that time, a window could start in which no pod has a share.
  minReadySeconds: 10
  # Start a new pod before stopping an old one, so that the old one has a peer to transfer its quota to.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: quotum
      app.kubernetes.io/instance: quotum
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quotum
        app.kubernetes.io/instance: quotum
    spec:
      serviceAccountName: quotum
      automountServiceAccountToken: true
      enableServiceLinks: false
      # QUOTUM_LINGER + QUOTUM_DRAIN + 10 s to transfer quota and leave the fleet + 5 s to spare.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # On a persistent volume, a chmod of usage.log at every mount would cost the pod its stored share of budgets.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: quotum
              app.kubernetes.io/instance: quotum
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: quotum
              app.kubernetes.io/instance: quotum
      containers:
        - name: quotum
          image: quotum
          imagePullPolicy: IfNotPresent
          args: ["serve"]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            # The pods watch each other through the Kubernetes API, which also shows that one has died.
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
            # The key with which Prometheus reads the metrics of teams. deploy/monitoring creates its Secret.
            - name: QUOTUM_METRICS_CREDENTIALS_FILE
              value: /etc/quotum/metrics/key
            # After SIGTERM, the pod keeps serving for QUOTUM_LINGER while the Service stops routing to it.
            # It then waits up to QUOTUM_DRAIN for requests in flight.
            - name: QUOTUM_LINGER
              value: 5s
            - name: QUOTUM_DRAIN
              value: 100s
            # Preserves the current windows when the container restarts in its pod.
            - name: QUOTUM_STATE_DIR
              value: /var/lib/quotum
          envFrom:
            - secretRef:
                name: quotum-upstream
                optional: true
          ports:
            - name: proxy
              containerPort: 4000
              protocol: TCP
            - name: admin
              containerPort: 9090
              protocol: TCP
            - name: gossip
              containerPort: 7946
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # No CPU limit, because a throttled pod sends its gossip late.
          # The memory limit is proxy.max_bodies + 256Mi (docs/operating.md, Sizing).
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            # Mount whole directories, because Kubernetes never updates a file mounted with subPath.
            - name: config
              mountPath: /etc/quotum/config
              readOnly: true
            - name: gossip
              mountPath: /etc/quotum/gossip
              readOnly: true
            - name: proxy
              mountPath: /etc/quotum/proxy
              readOnly: true
            - name: metrics
              mountPath: /etc/quotum/metrics
              readOnly: true
            - name: state
              mountPath: /var/lib/quotum
      volumes:
        - name: config
          configMap:
            name: quotum
        - name: gossip
          secret:
            secretName: quotum-gossip
            defaultMode: 288 # 0440
        - name: proxy
          secret:
            secretName: quotum-proxy
            defaultMode: 288 # 0440
        - name: metrics
          secret:
            secretName: quotum-metrics
            defaultMode: 288
            optional: true
        # In memory, so that writes never wait for a disk. It lasts as long as the pod, so budgets need deploy/persistent.
        - name: state
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
