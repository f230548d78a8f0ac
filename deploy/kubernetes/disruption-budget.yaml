# Rendered from the chart by ../helm/render.sh.
# Drains of machines wait for each other: a shard has three replicas, and needs two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: skein
  labels: {app.kubernetes.io/name: skein}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: skein}
