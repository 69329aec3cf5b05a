# The proxy with a callers file. docs/kubernetes.md shows how to add your image, the ConfigMap quotum, and the Secrets
# quotum-gossip, quotum-callers and quotum-upstream.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: quotum
      spec:
        template:
          spec:
            containers:
              - name: quotum
                volumeMounts:
                  - { name: callers, mountPath: /etc/quotum/callers, readOnly: true }
            volumes:
              - { name: callers, secret: { secretName: quotum-callers, defaultMode: 288 } } # 0440
              # Clients' keys without limits of their own, for proxy.credentials_file: /etc/quotum/proxy/credentials.
              - { name: proxy, secret: { optional: true } }
