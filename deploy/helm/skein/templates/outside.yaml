{{- $outside := .Values.outside | default dict }}
{{- with include "skein.outsidePorts" . | fromYaml }}
{{- if $outside.host }}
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
    - {name: {{ $protocol }}, port: {{ $port }}, targetPort: outside-{{ $protocol }}}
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
