apiVersion: v2
name: skein
description: A replicated message queue for gRPC, AMQP and Kafka clients
version: 0.4.0
appVersion: 0.4.0
# For ordinals that begin at 1, and the label that tells a pod its ordinal.
kubeVersion: ">=1.28.0-0"
