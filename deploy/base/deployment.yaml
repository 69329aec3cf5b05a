apiVersion: apps/v1
kind: Deployment
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  replicas: 3
  # A newcomer takes its first share up to 6 s after it is ready; until then it lives on rights of others.
  # Were all replaced within that time, a window could be nobody's.
  minReadySeconds: 10
  # One more before one less: who leaves hands its rights to somebody.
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
      automountServiceAccountToken: false
      enableServiceLinks: false
      # QUOTUM_LINGER + QUOTUM_DRAIN + 10 s to hand rights over and say goodbye, and 5 s to spare.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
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
            # After SIGTERM: how long the service may take to hear of it, while requests are still
            # served; and how long those in flight may take then.
            - name: QUOTUM_LINGER
              value: 5s
            - name: QUOTUM_DRAIN
              value: 100s
            # What is left of the running windows, for a container that starts again in this pod.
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
          # No CPU limit: a throttled pod gossips late. The memory is proxy.max_bodies and 256Mi;
          # docs/operating.md says what the second part holds.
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
            # Whole folders: a file mounted by subPath would never change.
            - name: config
              mountPath: /etc/quotum/config
              readOnly: true
            - name: gossip
              mountPath: /etc/quotum/gossip
              readOnly: true
            - name: proxy
              mountPath: /etc/quotum/proxy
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
        # In memory, so that no write waits for a disk; as long as the pod.
        - name: state
          emptyDir:
            medium: Memory
            sizeLimit: 16Mi
