# Values for LiteLLM's chart, with quotum as a sidecar: docs/sidecar.md. Set the database, your models and the sidecar's
# image. The limits are in quotum.yaml.
image: { tag: v1.115.1 }

database:
  writer: { host: postgres.example.com, dbname: litellm }

serviceAccounts:
  # The account with the Role to watch pods. To keep your own, name it here and bind the Role quotum to it.
  gateway: { name: quotum, automount: true }

backend:
  envSecrets: [litellm-env]

gateway:
  config:
    proxy_config:
      model_list:
        - model_name: gpt-4o
          litellm_params: { model: openai/gpt-4o, api_base: "http://127.0.0.1:4100/v1", api_key: os.environ/OPENAI_API_KEY }
        # For check.py.
        - model_name: quotum-check
          litellm_params: { model: openai/quotum-check, api_base: "http://127.0.0.1:4100/v1", api_key: os.environ/OPENAI_API_KEY }
      router_settings: { num_retries: 0, disable_cooldowns: true }
  envSecrets: [litellm-env]
  hpa: { minReplicas: 3 }
  # Every pod with this label gets a share of each limit. Do not give it to the backend, the UI or the migration job.
  podLabels: { quotum-fleet: quotum }
  # The time that the gateway needs to stop, plus 20 s for the hook below, and for the sidecar to transfer its quota.
  terminationGracePeriodSeconds: 120
  # The gateway closes its port at SIGTERM, so that signal must wait until the Service has dropped the pod.
  lifecycle:
    preStop: { exec: { command: [sleep, "5"] } }
  # Delays the liveness probe until LiteLLM has started, for up to 10 minutes.
  startupProbe:
    httpGet: { path: /health/liveliness, port: http }
    periodSeconds: 5
    timeoutSeconds: 5
    failureThreshold: 120
  # If new pods cannot start, all old pods keep serving.
  strategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 0 }
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector: { matchLabels: { quotum-fleet: quotum } }
      matchLabelKeys: [pod-template-hash]
  podSecurityContext:
    # On a persistent volume, a chmod of usage.log at every mount would cost the pod its stored share of budgets.
    fsGroupChangePolicy: OnRootMismatch
  extraInitContainers:
    - name: quotum
      image: registry.example.com/quotum:0.9.0
      imagePullPolicy: IfNotPresent
      restartPolicy: Always
      args: ["serve", "--config", "/etc/quotum/config/quotum.yaml", "--proxy-listen", "127.0.0.1:4100"]
      terminationMessagePolicy: FallbackToLogsOnError
      envFrom:
        - configMapRef: { name: quotum-env }
        - secretRef: { name: quotum-upstream, optional: true }
      env:
        - name: QUOTUM_NODE
          valueFrom: { fieldRef: { fieldPath: metadata.name } }
        # This container's name. With Kubernetes discovery, its exit releases the pod's share.
        - name: QUOTUM_CONTAINER
          value: quotum
        - name: QUOTUM_GOSSIP_ADVERTISE
          valueFrom: { fieldRef: { fieldPath: status.podIP } }
        - name: QUOTUM_STATE_DIR
          value: /var/lib/quotum
        # The key with which Prometheus reads the metrics of teams. deploy/monitoring creates its Secret.
        - name: QUOTUM_METRICS_CREDENTIALS_FILE
          value: /etc/quotum/metrics/key
        # The gateway shares the loopback interface, so a local request does not prove an operator.
        - name: QUOTUM_ADMIN_CREDENTIALS_FILE
          value: /etc/quotum/admin/key
      ports:
        - { name: quotum-admin, containerPort: 9090, protocol: TCP }
        - { name: quotum-gossip, containerPort: 7946, protocol: UDP }
      startupProbe:
        httpGet: { path: /livez, port: 9090 }
        periodSeconds: 1
        failureThreshold: 60
      readinessProbe:
        httpGet: { path: /readyz, port: 9090 }
        periodSeconds: 2
        timeoutSeconds: 2
      livenessProbe:
        httpGet: { path: /livez, port: 9090 }
        timeoutSeconds: 5
        failureThreshold: 6
      resources:
        requests: { cpu: 50m, memory: 64Mi }
        limits: { memory: 512Mi }
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: ["ALL"] }
        seccompProfile: { type: RuntimeDefault }
      volumeMounts:
        - { name: quotum-config, mountPath: /etc/quotum/config, readOnly: true }
        - { name: quotum-admin, mountPath: /etc/quotum/admin, readOnly: true }
        - { name: quotum-gossip, mountPath: /etc/quotum/gossip, readOnly: true }
        - { name: quotum-metrics, mountPath: /etc/quotum/metrics, readOnly: true }
        - { name: quotum-state, mountPath: /var/lib/quotum }
  volumes:
    - { name: quotum-config, configMap: { name: quotum } }
    - { name: quotum-admin, secret: { secretName: quotum-admin } }
    - { name: quotum-gossip, secret: { secretName: quotum-gossip } }
    - { name: quotum-metrics, secret: { secretName: quotum-metrics, optional: true } }
    - { name: quotum-state, emptyDir: { medium: Memory, sizeLimit: 64Mi } }
