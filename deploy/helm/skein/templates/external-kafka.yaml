{{- $kafka := .Values.externalKafka }}
{{- if $kafka.address }}
{{- $port := splitList ":" $kafka.address | last }}
{{- if not (contains "{ordinal}" (eq $kafka.type "NodePort" | ternary $port $kafka.address)) }}
{{- fail "externalKafka.address must differ between pods: put {ordinal} into it, with NodePort into its port" }}
{{- end }}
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
      port: {{ replace "{ordinal}" . $port }}
      {{- if eq $kafka.type "NodePort" }}
      nodePort: {{ replace "{ordinal}" . $port }}
      {{- end }}
{{- end }}
{{- end }}
