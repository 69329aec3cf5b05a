# Values for LiteLLM's chart, with the callback: docs/litellm.md. Set the image, the database and your models.
image: { repository: registry.example.com/litellm-quotum, tag: v1.115.1 }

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
          litellm_params: { model: openai/gpt-4o, api_key: os.environ/OPENAI_API_KEY, tpm: 100000, rpm: 600 }
          model_info:
            id: gpt-4o-east
            # quotum: { provider: openai } # If these are OpenAI's limits, count as it does (docs/providers.md).
        # For check.py. It calls no provider.
        - model_name: quotum-check
          litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: hello, rpm: 6 }
      litellm_settings:
        callbacks: ["quotum.litellm.handler"]
  envSecrets: [litellm-env]
  hpa: { minReplicas: 3 }
  # Every pod with this label gets a share of each limit. Do not give it to the backend, the UI or the migration job.
  podLabels: { quotum-fleet: quotum }
  # The duration of your longest requests, plus 20 s for the hook below, and to transfer quota and leave the fleet.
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
      matchLabelKeys: [pod-template-hash] # Remove this line before Kubernetes 1.27.
  podSecurityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
  envConfigMaps: [quotum-env]
  extraEnv: &variables
    # For a dry run, in which quotum rejects no request (docs/dry-run.md):
    # - { name: QUOTUM_DRY_RUN, value: "true" }
    - name: QUOTUM_NODE
      valueFrom: { fieldRef: { fieldPath: metadata.name } }
    # The exit of this container releases the pod's share. With monolith.enabled, write `proxy`.
    - name: QUOTUM_CONTAINER
      value: gateway
    - name: QUOTUM_GOSSIP_ADVERTISE
      valueFrom: { fieldRef: { fieldPath: status.podIP } }
    # Preserves the current windows when the container restarts in its pod.
    - name: QUOTUM_STATE_DIR
      value: /var/lib/quotum
    # The key with which Prometheus reads the metrics of teams. deploy/monitoring creates its Secret.
    - name: QUOTUM_METRICS_CREDENTIALS_FILE
      value: /etc/quotum/metrics/key
    # The status page, for kubectl port-forward. To let Prometheus scrape it, follow "Add monitoring" in the guide.
    - { name: QUOTUM_ADMIN_LISTEN, value: "127.0.0.1:9090" }
  # Stops a rollout if the config has a mistake, such as an invalid setting or a missing callback.
  extraInitContainers:
    - name: quotum-check
      image: '{{ include "litellm.image" . }}'
      imagePullPolicy: "{{ .Values.image.pullPolicy }}"
      command: [python, -m, quotum, check-config, /app/config/config.yaml]
      terminationMessagePolicy: FallbackToLogsOnError
      # Keep these equal to envConfigMaps and envSecrets above.
      envFrom:
        - configMapRef: { name: quotum-env }
        - secretRef: { name: litellm-env }
      env: *variables
      resources:
        requests: { cpu: 100m, memory: 512Mi }
        limits: { cpu: "2", memory: 2Gi }
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: ["ALL"] }
      volumeMounts:
        # The chart creates this volume. With gateway.config.create: false, mount your own config instead.
        - { name: gateway-config, mountPath: /app/config, readOnly: true }
        - { name: quotum-gossip, mountPath: /etc/quotum/gossip, readOnly: true }
        - { name: quotum-admin, mountPath: /etc/quotum/admin, readOnly: true }
        - { name: quotum-metrics, mountPath: /etc/quotum/metrics, readOnly: true }
        - { name: quotum-state, mountPath: /var/lib/quotum }
  # Checks LiteLLM, and also restarts a pod that its fleet has declared dead, which would get no more quota.
  livenessProbe:
    httpGet: null
    exec:
      command:
        - python
        - -Sc
        - |
          import contextlib, http.client, sys
          def check(port, path):
              connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
              connection.request("GET", path)
              if (response := connection.getresponse()).status != 200:
                  sys.exit(response.read().decode())
          check(4000, "/health/liveliness")
          with contextlib.suppress(ConnectionError):  # The admin port is closed until the callback has joined.
              check(9090, "/livez")
    timeoutSeconds: 15
  volumeMounts:
    - { name: quotum-gossip, mountPath: /etc/quotum/gossip, readOnly: true }
    - { name: quotum-admin, mountPath: /etc/quotum/admin, readOnly: true }
    - { name: quotum-metrics, mountPath: /etc/quotum/metrics, readOnly: true }
    - { name: quotum-state, mountPath: /var/lib/quotum }
  volumes:
    - { name: quotum-gossip, secret: { secretName: quotum-gossip, defaultMode: 288 } } # 0440
    - { name: quotum-admin, secret: { secretName: quotum-admin, defaultMode: 288, optional: true } }
    - { name: quotum-metrics, secret: { secretName: quotum-metrics, defaultMode: 288, optional: true } }
    - { name: quotum-state, emptyDir: { medium: Memory, sizeLimit: 64Mi } }
