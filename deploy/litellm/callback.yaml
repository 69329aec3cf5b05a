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
  # The duration of your longest requests, plus 15 s to transfer quota and leave the fleet.
  terminationGracePeriodSeconds: 120
  podSecurityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
  envConfigMaps: [quotum-env]
  extraEnv:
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
    # The status page, for kubectl port-forward. To let Prometheus scrape it, write 0.0.0.0:9090.
    - name: QUOTUM_ADMIN_LISTEN
      value: 127.0.0.1:9090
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
    - { name: quotum-state, mountPath: /var/lib/quotum }
  volumes:
    - { name: quotum-gossip, secret: { secretName: quotum-gossip, defaultMode: 288 } } # 0440
    - { name: quotum-state, emptyDir: { medium: Memory, sizeLimit: 64Mi } }
