# The objects that Envoy Gateway 1.9 creates for its rate limit service, before the user's settings are merged in.
# Its optional ConfigMap with metric mappings is left out, so the pods log a warning about that file.
apiVersion: apps/v1
kind: Deployment
metadata: { name: envoy-ratelimit }
spec:
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: envoy-ratelimit
      app.kubernetes.io/component: ratelimit
      app.kubernetes.io/managed-by: envoy-gateway
  template:
    metadata: { labels: *labels }
    spec:
      serviceAccountName: envoy-ratelimit
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 300
      containers:
        - name: envoy-ratelimit
          command: [/bin/ratelimit]
          ports: [{ name: grpc, containerPort: 8081 }, { name: metrics, containerPort: 19001 }]
          startupProbe: { httpGet: &health { path: /healthcheck, port: 8080 }, periodSeconds: 10, failureThreshold: 30 }
          readinessProbe: { httpGet: *health, periodSeconds: 5, failureThreshold: 1 }
          livenessProbe: { httpGet: *health, periodSeconds: 10, failureThreshold: 3 }
          resources: { requests: { cpu: 100m, memory: 512Mi } }
          securityContext:
            runAsUser: 65534
            runAsGroup: 65534
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: certs, mountPath: /certs, readOnly: true }
            - { name: statsd-exporter-config, mountPath: /etc/statsd-exporter, readOnly: true }
          env:
            - { name: CONFIG_TYPE, value: GRPC_XDS_SOTW }
            - { name: CONFIG_GRPC_XDS_NODE_ID, value: envoy-ratelimit }
            - { name: CONFIG_GRPC_XDS_SERVER_URL, value: "envoy-gateway:18001" }
            - { name: CONFIG_GRPC_XDS_SERVER_USE_TLS, value: "true" }
            - { name: CONFIG_GRPC_XDS_SERVER_TLS_CACERT, value: /certs/ca.crt }
            - { name: CONFIG_GRPC_XDS_CLIENT_TLS_CERT, value: /certs/tls.crt }
            - { name: CONFIG_GRPC_XDS_CLIENT_TLS_KEY, value: /certs/tls.key }
            - { name: FORCE_START_WITHOUT_INITIAL_CONFIG, value: "true" }
            - { name: GRPC_SERVER_USE_TLS, value: "true" }
            - { name: GRPC_SERVER_TLS_CERT, value: /certs/tls.crt }
            - { name: GRPC_SERVER_TLS_KEY, value: /certs/tls.key }
            - { name: GRPC_SERVER_TLS_CA_CERT, value: /certs/ca.crt }
            - { name: LOG_LEVEL, value: info }
            - { name: REDIS_SOCKET_TYPE, value: tcp }
            - { name: RUNTIME_ROOT, value: /data }
            - { name: RUNTIME_SUBDIRECTORY, value: ratelimit }
            - { name: RUNTIME_IGNOREDOTFILES, value: "true" }
            - { name: RUNTIME_WATCH_ROOT, value: "false" }
            - { name: USE_STATSD, value: "false" }
            - { name: USE_PROMETHEUS, value: "true" }
            - { name: PROMETHEUS_ADDR, value: ":19001" }
            - { name: PROMETHEUS_MAPPER_YAML, value: /etc/statsd-exporter/conf.yaml }
      volumes:
        - { name: certs, secret: { secretName: envoy-rate-limit } }
        - { name: statsd-exporter-config, configMap: { name: statsd-exporter-config, optional: true } }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: envoy-ratelimit }
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata: { name: envoy-ratelimit }
spec:
  selector:
    app.kubernetes.io/name: envoy-ratelimit
    app.kubernetes.io/component: ratelimit
    app.kubernetes.io/managed-by: envoy-gateway
  ports: [{ name: http, port: 8081 }, { name: metrics, port: 19001 }]
---
# The control plane. Its endpoint is the stub, which runs outside the nodes.
apiVersion: v1
kind: Service
metadata: { name: envoy-gateway }
spec:
  ports: [{ name: ratelimit, port: 18001 }]
