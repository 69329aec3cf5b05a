{{- /* The chart does not know the ports of pods that embed quotum, and a rule for all ports would undo their own policies. */ -}}
{{- if and .Values.networkPolicy.enabled (not .Values.embedded.enabled) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "quotum.selector" . | nindent 6 }}
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "quotum.selector" . | nindent 14 }}
        {{- range .Values.gossip.otherSites }}
        {{- range .cidrs }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
        {{- end }}
      ports:
        - port: 7946
          protocol: UDP
    - ports:
        - port: 4000
          protocol: TCP
      {{- with .Values.networkPolicy.proxyFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
        {{- if .Values.networkPolicy.istioAmbient }}
        - port: 15008
          protocol: TCP
    - from:
        - ipBlock: { cidr: 169.254.7.127/32 }
        - ipBlock: { cidr: "fd16:9254:7127:1337:ffff:ffff:ffff:ffff/128" }
      ports:
        - port: 9090
          protocol: TCP
        {{- end }}
    - from:
        {{- .Values.networkPolicy.adminFrom | default (list (dict "namespaceSelector" dict)) | toYaml | nindent 8 }}
      ports:
        - port: 9090
          protocol: TCP
{{- end }}
