{{- if not .Values.embedded.enabled }}
{{- $persistence := .Values.persistence | default dict }}
{{- if not (.Values.serviceAccount).existing }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount | default dict).annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
{{- else if .Values.serviceAccount.annotations }}
{{- fail "serviceAccount.annotations cannot be combined with serviceAccount.existing. Annotate that account yourself." }}
{{- end }}
apiVersion: apps/v1
kind: {{ include "quotum.kind" . }}
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  minReadySeconds: 10
  {{- if $persistence.enabled }}
  serviceName: {{ include "quotum.name" . }}-headless
  # After a full restart, all pods start together and merge their logs. In order, the first would serve from its own log alone.
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ $persistence.size | default "1Gi" }}
  {{- else }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  {{- end }}
  selector:
    matchLabels:
      {{- include "quotum.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- /* The chart's own labels win, because selectors depend on them. */}}
        {{- merge (include "quotum.identity" . | fromYaml) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toYaml | nindent 8 }}
      {{- $annotations := .Values.podAnnotations | default dict }}
      {{- if and .Values.upstream.env (not .Values.upstream.existingSecret) }}
      {{- /* Variables are read only at startup, so a change must replace the pods. */}}
      {{- $annotations = merge (dict "checksum/upstream" (toJson .Values.upstream.env | sha256sum)) $annotations }}
      {{- end }}
      {{- with $annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ with (.Values.serviceAccount).existing }}{{ quote . }}{{ else }}{{ include "quotum.name" . }}{{ end }}
      automountServiceAccountToken: {{ or (eq (include "quotum.discovery" .) "kubernetes") (.Values.serviceAccount).automountToken | default false }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.lingerSeconds .Values.drainSeconds 15 }}
      {{- include "quotum.pod" . | trim | nindent 6 }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          {{- /* Ignores the pods that a rollout is about to remove. A StatefulSet removes each pod before it adds one. */}}
          {{- if and (not $persistence.enabled) (semverCompare ">=1.27.0-0" $.Capabilities.KubeVersion.Version) }}
          matchLabelKeys: [pod-template-hash]
          {{- end }}
          labelSelector:
            matchLabels:
              {{- include "quotum.selector" $ | nindent 14 }}
        {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quotum
          {{- include "quotum.container" . | nindent 10 }}
          args: ["serve"]
          env:
            {{- if eq (include "quotum.discovery" .) "kubernetes" }}
            - name: QUOTUM_PODS
              value: app.kubernetes.io/name={{ include "quotum.application" . }},app.kubernetes.io/instance={{ .Release.Name }}
            - name: QUOTUM_CONTAINER
              value: quotum
            - name: QUOTUM_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            {{- end }}
            - name: QUOTUM_CONFIG
              value: /etc/quotum/config/quotum.yaml
            - name: QUOTUM_NODE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: QUOTUM_CLUSTER
              value: {{ .Values.gossip.cluster | quote }}
            - name: QUOTUM_GOSSIP_ADVERTISE
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: QUOTUM_SEEDS
              value: {{ include "quotum.seeds" . }}
            - name: QUOTUM_GOSSIP_KEY_FILE
              value: /etc/quotum/gossip/gossip.key
            - name: QUOTUM_METRICS_CREDENTIALS_FILE
              value: /etc/quotum/metrics/key
            {{- with .Values.preset }}
            - name: QUOTUM_PRESET
              value: {{ . }}
            {{- end }}
            {{- with .Values.gossip.lostPods }}
            - name: QUOTUM_LOST_PODS
              value: {{ . }}
            {{- end }}
            - name: QUOTUM_LINGER
              value: {{ .Values.lingerSeconds }}s
            - name: QUOTUM_DRAIN
              value: {{ .Values.drainSeconds }}s
            # Preserves the current windows when the container restarts in its pod.
            - name: QUOTUM_STATE_DIR
              value: /var/lib/quotum
            {{- if (.Values.usageRecords).enabled }}
            - name: QUOTUM_USAGE_LOG
              value: stdout
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          envFrom:
            - secretRef:
                name: {{ include "quotum.secret.upstream" . }}
                optional: true
          ports:
            - name: proxy
              containerPort: 4000
              protocol: TCP
            - name: admin
              containerPort: 9090
              protocol: TCP
            - name: gossip
              containerPort: 7946
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/quotum/config
              readOnly: true
            {{- range include "quotum.mounted" . | splitList " " }}
            - name: {{ . }}
              mountPath: /etc/quotum/{{ . }}
              readOnly: true
            {{- end }}
            - name: metrics
              mountPath: /etc/quotum/metrics
              readOnly: true
            - name: state
              mountPath: /var/lib/quotum
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "quotum.name" . }}
        {{- range include "quotum.mounted" . | splitList " " }}
        - name: {{ . }}
          secret:
            secretName: {{ include (printf "quotum.secret.%s" .) $ }}
            defaultMode: 288 # 0440
        {{- end }}
        - name: metrics
          secret:
            secretName: {{ include "quotum.secret.metrics" . }}
            defaultMode: 288
            optional: true
        {{- if not $persistence.enabled }}
        # In memory, so that writes never wait for a disk. It lasts as long as the pod.
        - name: state
          emptyDir:
            medium: Memory
            sizeLimit: {{ .Values.stateSizeLimit | default "64Mi" }}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "quotum.selector" . | nindent 6 }}
{{- end }}
{{- if .Values.autoscaling.enabled }}
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata:
  name: {{ include "quotum.name" . }}
  labels:
    {{- include "quotum.labels" . | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: {{ include "quotum.kind" . }}
    name: {{ include "quotum.name" . }}
  minReplicas: {{ .Values.autoscaling.minReplicas }}
  maxReplicas: {{ .Values.autoscaling.maxReplicas }}
  targetCPUUtilizationPercentage: {{ .Values.autoscaling.targetCPUUtilizationPercentage }}
{{- end }}
{{- end }}
