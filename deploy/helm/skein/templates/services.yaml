# Gives each pod a name. Nodes must find each other before any of them is ready: they form the cluster together.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "skein.labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "skein.labels" . }}
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: http, port: 7201, targetPort: http}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: kafka, port: 9092, targetPort: kafka}
---
# Clients connect here first. gRPC and Kafka clients then learn the nodes' names; AMQP clients stay with their node.
# It has only ready pods, so that no new connection goes to a sick node or a dead machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "skein.labels" . }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  selector: {{ include "skein.labels" . }}
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: kafka, port: 9092, targetPort: kafka}
