{{- $kafka := .Values.externalKafka }}
{{- if $kafka.address }}
{{- range seq (include "skein.replicas" . | int) | splitList " " }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-kafka-{{ . }}
  labels: {{ include "skein.labels" $ }}
  annotations: {{ toJson $kafka.annotations | replace "{ordinal}" . }}
spec:
  type: {{ $kafka.type }}
  # A node may lead partitions while it is not ready, and Kafka clients can use no other node for those.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ . }}
  ports:
    - name: kafka
      targetPort: kafka
      {{- $port := dict "name" "externalKafka.address" "address" $kafka.address "type" $kafka.type "ordinal" . }}
      {{- include "skein.kafkaPort" $port | nindent 6 }}
{{- end }}
{{- end }}
