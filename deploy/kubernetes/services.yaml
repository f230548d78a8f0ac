# Gives each pod a name. Nodes must find each other before any of them is ready: they form the cluster together.
apiVersion: v1
kind: Service
metadata:
  name: skein-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: http, port: 7201, targetPort: http}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: kafka, port: 9092, targetPort: kafka}
---
# Clients connect here first: SKEIN_SERVERS=skein.skein.svc:7101. They then learn the names of the nodes.
# AMQP clients connect to skein.skein.svc:5672, and stay with the node that they reach.
# Kafka clients take skein.skein.svc:9092 as their bootstrap server, and then learn the names of the nodes.
# It includes nodes that are not ready. They pass calls on, or say why not; and when all disks are nearly full, no node
# is ready, but consumers that make room must reach one.
apiVersion: v1
kind: Service
metadata:
  name: skein
spec:
  publishNotReadyAddresses: true
  ports:
    - {name: grpc, port: 7101, targetPort: grpc}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: kafka, port: 9092, targetPort: kafka}
