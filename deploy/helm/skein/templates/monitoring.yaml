{{- $labels := merge (include "skein.labels" . | fromYaml) .Values.monitoring.labels }}
{{- $job := printf `job="%s"` .Release.Name }}
{{- if .Values.monitoring.prometheus }}
---
# Not a ServiceMonitor: that drops a pod that cannot be scheduled, which the alerts must count as down.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $labels }}
spec:
  scrapeInterval: 15s
  params: {queues: [all]}
  staticConfigs:
    - labels: {job: {{ .Release.Name }}}
      targets:
        {{- range seq (include "skein.replicas" . | int) | splitList " " }}
        - {{ include "skein.host" $ | replace "{node_id}" . }}:7201
        {{- end }}
  {{- if ne .Values.security.mode "open" }}
  scheme: HTTPS
  tlsConfig:
    ca:
      {{- if eq .Values.security.mode "cert-manager" }}
      secret: {name: {{ .Release.Name }}-ca, key: tls.crt}
      {{- else }}
      secret: {name: {{ include "skein.secret" . }}, key: ca.crt}
      {{- end }}
  authorization:
    credentials: {name: {{ .Values.monitoring.tokenSecretName | default (print .Release.Name "-monitor") }}, key: token}
  {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "files/alerts.yaml" | replace `job="skein"` $job | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  {{ .Release.Name }}.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
