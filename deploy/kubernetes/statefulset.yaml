# Rendered from the chart by ../helm/render.sh.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skein
  labels: {app.kubernetes.io/name: skein}
spec:
  serviceName: skein-nodes
  replicas: 3
  selector:
    matchLabels: {app.kubernetes.io/name: skein}
  # Node ids begin at 1.
  ordinals: {start: 1}
  # The first start needs all nodes, a later one a quorum: none can wait for another to be ready.
  podManagementPolicy: Parallel
  # A rolling update waits until each restarted node has caught up. With Parallel it ignores the pods that it has not
  # reached yet: if one of them is down, the quorum is lost until a node is back. OnDelete leaves each step to you.
  updateStrategy:
    type: RollingUpdate
  # A margin for a node that fails soon after it is ready. With Parallel, some versions of Kubernetes ignore it.
  minReadySeconds: 10
  # Volumes stay when pods go. A node whose volume is lost does not rejoin by itself.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  template:
    metadata:
      labels: {app.kubernetes.io/name: skein}
    spec:
      # A node that is told to stop hands its leadership over by itself, so no preStop hook is needed. That takes up to
      # raft.drain_ms, 5 s; then connections close and the log is flushed.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each start would go through every file of a large log.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would be lost together, and with them the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: skein}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: skein}
      containers:
        - name: node
          image: skein
          env:
            - name: SKEIN_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # Lets a node with a new volume take the place of the node that was here before.
            # See docs/operate/nodes.md.
            - name: SKEIN_JOIN_TOKEN
              valueFrom:
                secretKeyRef: {name: skein-join, key: token, optional: true}
            # An added pod without a token invites itself, as this administrator.
            - {name: SKEIN_JOIN_AS, value: "admin"}
            # Kubernetes copies this label from the machine since 1.35. Without it, the variable is empty.
            - name: SKEIN_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - {name: SKEIN_LOG_FORMAT, value: json}
            - {name: SKEIN_LISTEN_AMQP, value: "0.0.0.0:5672"}
            - {name: SKEIN_LISTEN_KAFKA, value: "0.0.0.0:9092"}
            # Without logins, the gRPC port is open to the same clients. Where a login is required, this has no effect.
            - {name: SKEIN_AMQP_GUEST, value: anywhere}
          ports:
            - {name: grpc, containerPort: 7101}
            - {name: http, containerPort: 7201}
            - {name: amqp, containerPort: 5672}
            - {name: kafka, containerPort: 9092}
          # A node answers here once it has read its log and found the others, which may take long. Ending it meanwhile
          # would not help, so it has half an hour.
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 360
          # Not /readyz: a node that has lost the majority comes back by itself, and restarts would only delay that.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Disks tend to fill up together, and the consumers that free space must still reach a node.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=disk", port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/skein}
            - {name: config, mountPath: /etc/skein, readOnly: true}
            # skein-node dump copies checkpoints there.
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: skein-node}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {app.kubernetes.io/name: skein}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
