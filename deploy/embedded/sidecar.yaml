# Adds quotum as a native sidecar to a gateway's Deployment: docs/sidecar.md. The kustomization does not include this
# patch. Replace `litellm` with the name of your Deployment, and set the image.
#
# This patch does not change the gateway's container. Unless that has a preStop hook, give it the one in example.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: litellm
spec:
  template:
    metadata:
      labels:
        quotum-fleet: quotum
    spec:
      # The time that the gateway needs to stop, plus 15 s for the sidecar to transfer its quota afterwards.
      terminationGracePeriodSeconds: 120
      securityContext:
        # On a persistent volume, a chmod of usage.log at every mount would cost the pod its stored share of budgets.
        fsGroupChangePolicy: OnRootMismatch
      initContainers:
        - name: quotum
          image: quotum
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
