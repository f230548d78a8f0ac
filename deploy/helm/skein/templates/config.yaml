{{- $config := include "skein.config" . }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-node") }}
{{- $members := `(?s)members = \[.*?\]` }}
{{- if ne (get .data "node.toml" | regexFind $members) (regexFind $members $config) }}
{{- fail "an installed cluster cannot change initialNodes (set replicas), nor security.mode to or from open" }}
{{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-node
  labels: {{ include "skein.labels" . }}
data:
  node.toml: |
    {{- $config | nindent 4 }}
