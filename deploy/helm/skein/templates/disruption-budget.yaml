# Drains of machines wait for each other: a shard has three replicas, and needs two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "skein.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "skein.labels" . }}
