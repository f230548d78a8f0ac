{{/* The port of each protocol for clients outside. With --reuse-values, an older release lacks these values. */}}
{{- define "skein.outsidePorts" -}}
{{- if (.Values.outside).host }}
grpc: 7102
http: 7202
amqp: 5671
{{- end }}
{{- if (.Values.outside).kafkaAddress }}
kafka: 9094
{{- end }}
{{- end }}

{{- define "skein.outsideListeners" -}}
{{- $outside := .Values.outside }}
{{- range $protocol, $port := include "skein.outsidePorts" . | fromYaml }}

[[listeners]]
protocol = "{{ $protocol }}"
name = "outside"
listen = "0.0.0.0:{{ $port }}"
{{- /* The address for Kafka differs between pods, so it is in their environment. */}}
{{- if has $protocol (list "grpc" "http") }}
{{- if eq ($outside.type | default "") "NodePort" }}
{{- $port = get ($outside.nodePorts | required "outside.host with a NodePort needs outside.nodePorts") $protocol | int }}
{{- end }}
advertise = "{{ $outside.host }}:{{ $port }}"
{{- end }}
{{- if $outside.certificateSecret }}
tls = "require"
certificates = [{ cert = "/etc/skein-outside/tls.crt", key = "/etc/skein-outside/tls.key" }]
{{- end }}
{{- with $outside.logins }}
logins = {{ toJson . }}
{{- end }}
{{- with $outside.proxies }}
proxies = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The part of their specification that all Services for clients outside share. */}}
{{- define "skein.outsideExposure" -}}
{{- $type := .type | default "LoadBalancer" -}}
type: {{ $type }}
{{- /* With Local, a node port answers only on the machines that have one of the pods. */}}
externalTrafficPolicy: {{ .externalTrafficPolicy | default (eq $type "LoadBalancer" | ternary "Local" "Cluster") }}
{{- with .sourceRanges }}
{{- if ne $type "LoadBalancer" }}{{ fail "outside.sourceRanges has no effect on a NodePort" }}{{ end }}
loadBalancerSourceRanges: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The port of one pod's Service for Kafka. Takes the setting's name, its address, the type and the ordinal. */}}
{{- define "skein.kafkaPort" -}}
{{- $port := splitList ":" .address | last }}
{{- $isNodePort := eq .type "NodePort" }}
{{- if not (contains "{ordinal}" (ternary $port .address $isNodePort)) }}
{{- fail (print .name " must differ between pods: put {ordinal} into it, with NodePort into its port") }}
{{- end }}
{{- $port = replace "{ordinal}" .ordinal $port }}
{{- if gt (int $port) 65535 }}
{{- fail (print .name " gives pod " .ordinal " the port " $port "; use {ordinal} in the host name, or fewer pods") }}
{{- end -}}
port: {{ $port }}
{{- if $isNodePort }}
nodePort: {{ $port }}
{{- end }}
{{- end }}
