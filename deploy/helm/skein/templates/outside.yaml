{{- $outside := .Values.outside | default dict }}
{{- with include "skein.outsidePorts" . | fromYaml }}
{{- if and (eq $.Values.security.mode "open") (not $outside.logins) }}
{{- fail "security.mode is open, so anybody outside could do everything; set outside.logins, with anonymous if that is meant" }}
{{- end }}
{{- if $outside.host }}
{{- if and $outside.logins (not (without $outside.logins "scram")) }}
{{- fail "outside.logins has only scram, which only Kafka's clients can use; add another method, or leave outside.host out" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-outside
  labels: {{ include "skein.labels" $ }}
  annotations: {{ toJson ($outside.annotations | default dict) }}
spec:
  {{- include "skein.outsideExposure" $outside | nindent 2 }}
  selector: {{ include "skein.labels" $ }}
  ports:
    {{- range $protocol, $port := . }}
    - name: {{ $protocol }}
      port: {{ $port }}
      targetPort: outside-{{ $protocol }}
      {{- if eq ($outside.type | default "") "NodePort" }}
      nodePort: {{ get $outside.nodePorts $protocol | int }}
      {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- if $outside.kafkaAddress }}
{{- $annotations := merge dict ($outside.kafkaAnnotations | default dict) ($outside.annotations | default dict) }}
{{- range seq (include "skein.replicas" . | int) | splitList " " }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-outside-{{ . }}
  labels: {{ include "skein.labels" $ }}
  annotations: {{ toJson $annotations | replace "{ordinal}" . }}
spec:
  {{- include "skein.outsideExposure" $outside | nindent 2 }}
  # A node may lead partitions while it is not ready, and Kafka clients can use no other node for those.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ . }}
  ports:
    - name: kafka
      targetPort: outside-kafka
      {{- $port := dict "name" "outside.kafkaAddress" "address" $outside.kafkaAddress "type" ($outside.type | default "") "ordinal" . }}
      {{- include "skein.kafkaPort" $port | nindent 6 }}
{{- end }}
{{- end }}
