{{- $config := include "skein.config" . }}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-node") }}
{{- $members := `(?s)members = \[.*?\]` }}
{{- $mode := dig "metadata" "annotations" "skein/security-mode" $.Values.security.mode . }}
{{- if or (ne (get .data "node.toml" | regexFind $members) (regexFind $members $config)) (ne $mode $.Values.security.mode) }}
{{- fail "an installed cluster cannot change initialNodes (set replicas), nor security.mode" }}
{{- end }}
{{- end }}
{{- /* Later, nodes may have been removed. */}}
{{- if and .Release.IsInstall (lt (include "skein.replicas" . | int) (int .Values.initialNodes)) }}
{{- if not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (print "data-" .Release.Name "-1")) }}
{{- fail "replicas is less than initialNodes, all of which are needed to form the cluster" }}
{{- end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and (not $.Values.replicas) (gt (int .spec.replicas) (int $.Values.initialNodes)) }}
{{- fail "this would stop the nodes that were added: set replicas, or use --reuse-values" }}
{{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-node
  labels: {{ include "skein.labels" . }}
  annotations: {skein/security-mode: {{ .Values.security.mode }}}
data:
  node.toml: |
    {{- $config | nindent 4 }}
