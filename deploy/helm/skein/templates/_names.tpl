{{/* Selectors and claim templates are immutable, so these labels must never change. */}}
{{- define "skein.labels" -}}
{app.kubernetes.io/name: {{ .Release.Name }}}
{{- end }}

{{- define "skein.replicas" -}}
{{ .Values.replicas | default .Values.initialNodes }}
{{- end }}

{{/* A pod's name. It resolves in every namespace, so clients can use it too. */}}
{{- define "skein.host" -}}
{{ .Release.Name }}-{node_id}.{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "skein.service" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "skein.secret" -}}
{{- $suffix := eq .Values.security.mode "cert-manager" | ternary "-admin" "" -}}
{{ .Values.security.secretName | default (print .Release.Name $suffix) }}
{{- end }}

{{/* With --reuse-values, the release of an older chart lacks these values. */}}
{{- define "skein.zoneFrom" -}}
{{ .Values.zoneFrom | default "pod" }}
{{- end }}

{{- define "skein.joinAs" -}}
{{ hasKey .Values "joinAs" | ternary .Values.joinAs "admin" }}
{{- end }}
