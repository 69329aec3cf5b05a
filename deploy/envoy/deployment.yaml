apiVersion: apps/v1
kind: Deployment
metadata:
  name: ratelimit
  labels:
    app.kubernetes.io/name: ratelimit
spec:
  replicas: 3
  minReadySeconds: 10
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: ratelimit
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ratelimit
    spec:
      serviceAccountName: ratelimit
      automountServiceAccountToken: true
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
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
              app.kubernetes.io/name: ratelimit
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ratelimit
      containers:
        - name: ratelimit
          image: quotum
          # Under this name, quotum reads the variables of envoyproxy/ratelimit and needs no configuration file.
          command: ["/bin/ratelimit"]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            # The pods watch each other through the Kubernetes API, which also shows that one has died.
            - name: QUOTUM_PODS
              value: app.kubernetes.io/name=ratelimit
            - name: QUOTUM_CONTAINER
              value: ratelimit
            - name: RUNTIME_ROOT
              value: /etc/ratelimit
            - name: QUOTUM_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: QUOTUM_CLUSTER
              value: ratelimit
            - name: QUOTUM_GOSSIP_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: QUOTUM_SEEDS
              value: ratelimit-headless:7946
            - name: QUOTUM_GOSSIP_KEY_FILE
              value: /etc/quotum/gossip/gossip.key
            - name: QUOTUM_LINGER
              value: 5s
            # Preserves the current windows when a container restarts in its pod.
            - name: QUOTUM_STATE_DIR
              value: /var/lib/quotum
          ports:
            - name: grpc
              containerPort: 8081
            - name: http
              containerPort: 8080
            - name: admin
              containerPort: 9090
            - name: gossip
              containerPort: 7946
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /healthcheck
              port: http
            periodSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            limits:
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: rules
              mountPath: /etc/ratelimit/config
              readOnly: true
            - name: gossip
              mountPath: /etc/quotum/gossip
              readOnly: true
            - name: state
              mountPath: /var/lib/quotum
      volumes:
        - name: rules
          configMap:
            name: ratelimit-rules
        - name: gossip
          secret:
            secretName: ratelimit-gossip
            defaultMode: 288 # 0440
        - name: state
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
