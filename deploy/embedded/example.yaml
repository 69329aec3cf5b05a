# An example of what to add to your own Deployment, by hand or as a kustomize patch. The kustomization does
# not include this file. Replace `litellm` with the names of your Deployment and its container.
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
      # The duration of your longest requests, plus 20 s for the preStop hook, and to transfer quota and leave the fleet.
      terminationGracePeriodSeconds: 120
      securityContext:
        fsGroup: 65532
        # On a persistent volume, a chmod of usage.log at every mount would cost the pod its stored share of budgets.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: litellm
          # Most servers close their port at SIGTERM, so that signal must wait until the Service has dropped the pod.
          # Leave this out if you have a hook of your own. A Rust program whose image lacks `sleep` can set QUOTUM_LINGER.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          envFrom:
            - configMapRef:
                name: quotum-env
          env:
            - name: QUOTUM_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # This container's name. With Kubernetes discovery, its exit releases the pod's share.
            - name: QUOTUM_CONTAINER
              value: litellm
            - name: QUOTUM_GOSSIP_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # Preserves the current windows when the container restarts in its pod. Budgets need a persistent volume here.
            - name: QUOTUM_STATE_DIR
              value: /var/lib/quotum
            # The key with which Prometheus reads the metrics of teams. deploy/monitoring creates its Secret.
            - name: QUOTUM_METRICS_CREDENTIALS_FILE
              value: /etc/quotum/metrics/key
          # A pod that its fleet has declared dead gets no quota until it restarts. Uncomment these lines, which open
          # the admin port, or let your own liveness probe check /livez too, as ../litellm/callback.yaml does.
          # The credentials file needs the Secret quotum-admin (docs/kubernetes.md, "Monitoring").
          #   - { name: QUOTUM_ADMIN_LISTEN, value: ":9090" }
          #   - { name: QUOTUM_ADMIN_CREDENTIALS_FILE, value: /etc/quotum/admin/key }
          # startupProbe: { httpGet: { path: /livez, port: 9090 }, periodSeconds: 2, failureThreshold: 150 }
          # livenessProbe: { httpGet: { path: /livez, port: 9090 }, timeoutSeconds: 5, failureThreshold: 6 }
          ports:
            - name: gossip
              containerPort: 7946
              protocol: UDP
          volumeMounts:
            - name: quotum-gossip
              mountPath: /etc/quotum/gossip
              readOnly: true
            - name: quotum-admin
              mountPath: /etc/quotum/admin
              readOnly: true
            - name: quotum-metrics
              mountPath: /etc/quotum/metrics
              readOnly: true
            - name: quotum-state
              mountPath: /var/lib/quotum
      volumes:
        - name: quotum-gossip
          secret:
            secretName: quotum-gossip
            defaultMode: 288 # 0440
        - name: quotum-admin
          secret:
            secretName: quotum-admin
            defaultMode: 288
            optional: true
        - name: quotum-metrics
          secret:
            secretName: quotum-metrics
            defaultMode: 288
            optional: true
        - name: quotum-state
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
