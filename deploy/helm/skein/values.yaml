# Objects are named after the release, written RELEASE below.

image:
  # Where you pushed the image. There is no public one.
  repository: skein
  # Default: the chart's version.
  tag: ""
  # Names of Secrets with the registry's credentials.
  pullSecrets: []

# The nodes that form the cluster: 1, 3, 5 or 7. Fixed at installation.
initialNodes: 3
# The number of pods, up to 64. Those above initialNodes join. Before you lower it, run `skein cluster remove`.
# Default: initialNodes.
replicas: null
# The administrator as which an added pod invites itself. With "", each needs a token in the Secret RELEASE-join.
joinAs: admin

# Where a node finds its topology.kubernetes.io/zone. Each shard's replicas are spread over zones.
# pod:     in its pod's labels, which have it since Kubernetes 1.35.
# machine: also in its machine's labels, with any version. Adds a ClusterRole that may get nodes.
# none:    nodes have no zone.
zoneFrom: pod
# With true, a pod stays pending if it would leave the zones uneven. Every machine then needs that label.
requireZoneSpread: false

# Each node's volume. Kubernetes refuses later changes here; to grow a volume, edit its claim.
storage:
  size: 20Gi
  # Default: the cluster's default class. Use local or block storage, not a shared file system.
  className: ""

# A node gets one worker thread per requested CPU, unless settings.runtime.threads is set.
resources:
  requests: {cpu: "1", memory: 1Gi}
  limits: {memory: 2Gi}

security:
  # secret:       TLS and logins, with the files of `skein-node init --shared` in a Secret.
  # cert-manager: TLS and logins. cert-manager issues the certificates; a Secret has admin's first `password`.
  # open:         neither. Whoever reaches a node can read and delete everything.
  mode: secret
  # That Secret. Default: RELEASE, or RELEASE-admin with cert-manager.
  secretName: ""
  # More DNS names for cert-manager's certificates, such as a load balancer's.
  extraHosts: []

# The Service that clients connect to first.
service:
  type: ClusterIP
  annotations: {}

# Listeners and Services for clients outside Kubernetes. Clients inside keep their own addresses and certificates.
outside:
  # The DNS name of the Service RELEASE-outside: gRPC at 7102, HTTP at 7202, AMQP at 5671. Empty: no such listeners.
  host: ""
  # The address of each pod's Service, which Kafka clients need: "kafka-{ordinal}.example.com:9094", or with NodePort
  # "machines.example.com:3009{ordinal}". {ordinal} stands for the pod's number. Empty: no Kafka.
  kafkaAddress: ""
  type: LoadBalancer
  # With NodePort, the ports at `host`.
  nodePorts: {grpc: 30102, http: 30202, amqp: 30671}
  # For all these Services, and in addition for those of the pods, where {ordinal} may be used.
  annotations: {}
  kafkaAnnotations: {}
  # A Secret of type kubernetes.io/tls with the certificate for those names. Default: the nodes' own certificates.
  certificateSecret: ""
  # The ways to log in, such as [scram, jwt]. Default: all.
  logins: []
  # Local keeps clients' addresses, and Cluster replaces them with a machine's. Default: Local for a LoadBalancer.
  externalTrafficPolicy: ""
  # The networks of load balancers that send the PROXY protocol, which keeps clients' addresses too.
  proxies: []
  # The networks that a LoadBalancer admits. Default: all.
  sourceRanges: []

# Like outside.kafkaAddress, but on the one Kafka listener, so that clients inside must reach these addresses too.
externalKafka:
  # What each node advertises to all Kafka clients: "kafka-{ordinal}.example.com:9092", or with NodePort
  # "machines.example.com:3009{ordinal}". Empty: no such Services.
  address: ""
  type: LoadBalancer
  # Such as external-dns.alpha.kubernetes.io/hostname: "kafka-{ordinal}.example.com"
  annotations: {}

monitoring:
  # A ScrapeConfig and a PrometheusRule for the Prometheus Operator. The job is named RELEASE.
  # Most alerts cover every Skein cluster that this Prometheus scrapes, so a second release repeats them.
  prometheus: false
  # The labels by which your Prometheus selects both.
  labels: {}
  # A Secret whose `token` belongs to a user with the role monitor. Default: RELEASE-monitor. Not needed if open.
  tokenSecretName: ""
  # A ConfigMap with the dashboard, labelled for Grafana's sidecar.
  dashboard: false

# RollingUpdate, or OnDelete to restart each pod yourself after `skein cluster rolling-check`.
updateStrategy: RollingUpdate

# With false, nodes may share a machine, whose failure can then take the quorum. For trials.
oneNodePerMachine: true
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# Sections of node.toml, such as {http: {api: true}, log: {cache_bytes: 67108864}}. See node.example.toml.
settings: {}
# Additions to the pod, such as OTEL_* variables, a JWT key set, or a Secret with the archive's key and credentials.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
