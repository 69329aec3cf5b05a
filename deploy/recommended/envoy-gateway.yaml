# Settings that make Envoy Gateway start quotum as its rate limit service: docs/envoy.md.
#
# This replaces the whole ConfigMap. If Helm installed Envoy Gateway, apply only the objects after it, and copy `rateLimit` and
# `provider` into the chart's values under `config.envoyGateway`. Otherwise you lose the chart's settings, such as the version of
# the shutdown manager, and the next `helm upgrade` undoes yours.
#
# Envoy Gateway creates no NetworkPolicy. If you have one, allow UDP port 7946 between the rate limit pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: envoy-gateway-config
  namespace: envoy-gateway-system
data:
  envoy-gateway.yaml: |
    apiVersion: gateway.envoyproxy.io/v1alpha1
    kind: EnvoyGateway
    gateway:
      controllerName: gateway.envoyproxy.io/gatewayclass-controller
    rateLimit:
      # The defaults are 20ms and false: Envoy then admits every request whose call is slow or fails, whatever the limit.
      # A call that needs another pod can take 250 ms. These values are those of ../envoy/istio.yaml.
      timeout: 300ms
      # A failed call gives the client a 500. Set this to false if availability matters more than the limit.
      failClosed: true
      # Envoy Gateway requires a Redis address. quotum does not use it.
      backend:
        type: Redis
        redis:
          url: unused:6379
    provider:
      type: Kubernetes
      kubernetes:
        rateLimitDeployment:
          replicas: 3
          strategy:
            type: RollingUpdate
            rollingUpdate:
              maxSurge: 1
              maxUnavailable: 0
          patch:
            type: StrategicMerge
            value:
              spec:
                minReadySeconds: 10
          container:
            image: registry.example.com/quotum:0.9.0
            env:
              - name: QUOTUM_CLUSTER
                value: envoy-ratelimit
              - name: QUOTUM_GOSSIP_ADVERTISE
                valueFrom:
                  fieldRef:
                    fieldPath: status.podIP
              - name: QUOTUM_SEEDS
                value: ratelimit-headless:7946
              - name: QUOTUM_GOSSIP_KEY_FILE
                value: /etc/quotum/gossip/gossip.key
              # A terminating pod serves until the Service has stopped sending connections to it.
              - name: QUOTUM_LINGER
                value: 5s
              # With DNS alone, hourly and daily rules need this to recover from a lost pod.
              - name: QUOTUM_LOST_PODS
                value: reclaim
              - name: QUOTUM_STATE_DIR
                value: /var/lib/quotum
            volumeMounts:
              - name: gossip
                mountPath: /etc/quotum/gossip
                readOnly: true
              - name: state
                mountPath: /var/lib/quotum
          pod:
            # Keeps the old rate limit service's pods out of peer discovery, where they would count as unreachable peers.
            labels:
              quotum-fleet: envoy-ratelimit
            topologySpreadConstraints:
              - maxSkew: 1
                topologyKey: kubernetes.io/hostname
                whenUnsatisfiable: ScheduleAnyway
                matchLabelKeys: [pod-template-hash] # Requires Kubernetes 1.27.
                labelSelector:
                  matchLabels:
                    quotum-fleet: envoy-ratelimit
            volumes:
              - name: gossip
                secret:
                  secretName: ratelimit-gossip
              - name: state
                emptyDir:
                  medium: Memory
                  sizeLimit: 64Mi
---
# Peer discovery. It also lists pods that are not ready, because a pod needs its peers to become ready.
apiVersion: v1
kind: Service
metadata:
  name: ratelimit-headless
  namespace: envoy-gateway-system
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    quotum-fleet: envoy-ratelimit
  ports:
    - name: gossip
      port: 7946
      protocol: UDP
---
# A node drain evicts one pod at a time, so that each has a peer to transfer its quota to.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ratelimit-quotum
  namespace: envoy-gateway-system
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      quotum-fleet: envoy-ratelimit
