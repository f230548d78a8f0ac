{{- define "skein.config" -}}
{{- $secure := ne .Values.security.mode "open" }}
{{- $host := include "skein.host" . }}
{{- $addresses := list (printf `grpc = "%s:7101"` $host) }}
{{- if $secure }}
{{- $addresses = list (printf `grpc = "%s:7301"` $host) (printf `clients = "%s:7101"` $host) }}
{{- end }}
{{- $addresses = append $addresses (printf `http = "%s:7201"` $host) }}
{{- $settings := mergeOverwrite (include "skein.defaults" . | fromYaml) .Values.settings -}}
# The configuration that the pods share. Each gets its number from SKEIN_NODE_ID, its ordinal.
# node.example.toml describes every setting.

data_dir = "/var/lib/skein"

[listen]
grpc = "0.0.0.0:7101"
http = "0.0.0.0:7201"
{{- if $secure }}
peer = "0.0.0.0:7301"
{{- end }}

[cluster]
members = [
{{- range seq (int .Values.initialNodes) | splitList " " }}
  { node_id = {{ . }}, {{ join ", " $addresses | replace "{node_id}" . }} },
{{- end }}
]
{{- include "skein.keys" $settings.cluster }}

# The addresses of a node that joins later (skein cluster add), and whose number is not listed above.
[advertise]
{{ join "\n" $addresses }}
{{- include "skein.outsideListeners" . }}
{{- /* [tls] and [auth] come last: to secure a running cluster, docs/operate/tls.md replaces all above them. */}}
{{- range $section := concat (omit $settings "cluster" "tls" "auth" | keys | sortAlpha) (list "tls" "auth") }}
{{- with get $settings $section }}

[{{ $section }}]
{{- include "skein.keys" . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Left alone, a node would size its threads by the machine's cores, not by the pod's share of them. */}}
{{- define "skein.defaults" -}}
{{- $cpu := ((.Values.resources).requests).cpu | default ((.Values.resources).limits).cpu | default 1 | toString }}
runtime:
  threads: {{ divf (trimSuffix "m" $cpu) (hasSuffix "m" $cpu | ternary 1000 1) | ceil | max 1 }}
{{- if ne .Values.security.mode "open" }}
tls:
  cert: /etc/skein-secrets/node-{node_id}.crt
  key: /etc/skein-secrets/node-{node_id}.key
  ca: /etc/skein-secrets/ca.crt
  ca_key: /etc/skein-secrets/ca.key
  client_ca: /etc/skein-secrets/ca.crt
auth:
  required: true
  initial_admin_password_file: /etc/skein-secrets/admin-password
{{- end }}
{{- end }}

{{/* The keys of a section. toToml would write the integers of a values file as floats. */}}
{{- define "skein.keys" -}}
{{- range $key, $value := . }}
{{- if kindIs "map" $value }}
{{- include "skein.keys" $value | replace "\n" (printf "\n%s." $key) }}
{{- else if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "skein.value" (list $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* One value, which is passed in a list. A map in a list becomes an inline table. */}}
{{- define "skein.value" -}}
{{- $value := first . }}
{{- $parts := list }}
{{- if kindIs "map" $value }}
{{- range $key, $inner := $value }}
{{- $parts = append $parts (print $key " = " (include "skein.value" (list $inner))) }}
{{- end }}
{{- print "{" (join ", " $parts) "}" }}
{{- else if kindIs "slice" $value }}
{{- range $value }}
{{- $parts = append $parts (include "skein.value" (list .)) }}
{{- end }}
{{- print "[" (join "," $parts) "]" }}
{{- else }}
{{- toJson $value }}
{{- end }}
{{- end }}
