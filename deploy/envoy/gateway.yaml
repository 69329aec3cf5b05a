# Not applied with the rest: what Envoy Gateway needs, to start quotum in the place of its rate limit service. Take over into your
# `envoy-gateway-config` what stands under `rateLimitDeployment`, or apply this file if that has nothing else of yours. The address of
# Redis must be there and is not used.
#
#   kubectl -n envoy-gateway-system create secret generic ratelimit-gossip --from-literal=gossip.key="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/envoy/gateway.yaml
#   kubectl -n envoy-gateway-system rollout restart deployment envoy-gateway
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
      backend:
        type: Redis
        redis:
          url: unused:6379
    provider:
      type: Kubernetes
      kubernetes:
        rateLimitDeployment:
          replicas: 3
          container:
            image: registry.example.com/quotum:0.1.0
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
              - name: QUOTUM_FIRST_WINDOW
                value: wait
              - name: QUOTUM_STATE_DIR
                value: /var/lib/quotum
            volumeMounts:
              - name: gossip
                mountPath: /etc/quotum/gossip
                readOnly: true
              - name: state
                mountPath: /var/lib/quotum
          pod:
            volumes:
              - name: gossip
                secret:
                  secretName: ratelimit-gossip
              - name: state
                emptyDir:
                  medium: Memory
                  sizeLimit: 16Mi
---
# The directory: pods that are not ready are listed, too, or nobody could become ready.
apiVersion: v1
kind: Service
metadata:
  name: ratelimit-headless
  namespace: envoy-gateway-system
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: envoy-ratelimit
    app.kubernetes.io/component: ratelimit
  ports:
    - name: gossip
      port: 7946
      protocol: UDP
