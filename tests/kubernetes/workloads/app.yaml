# An ordinary Deployment, before deploy/embedded/example.yaml is patched into it: a TCP readiness probe, the default
# strategy, and neither minReadySeconds nor a preStop hook.
apiVersion: apps/v1
kind: Deployment
metadata: { name: litellm }
spec:
  replicas: 3
  selector: { matchLabels: { app: litellm } }
  template:
    metadata: { labels: { app: litellm } }
    spec:
      securityContext: { runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: litellm
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 2 }
          resources: { requests: { cpu: 50m } }
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
---
apiVersion: v1
kind: Service
metadata: { name: litellm }
spec: { selector: { app: litellm }, ports: [{ port: 8080 }] }
