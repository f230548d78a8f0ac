{{- $secure := ne .Values.security.mode "open" }}
{{- $zoneFrom := include "skein.zoneFrom" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "skein.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ include "skein.replicas" . }}
  selector:
    matchLabels: {{ include "skein.labels" . }}
  # Node ids begin at 1.
  ordinals: {start: 1}
  # The first start needs all nodes, a later one a quorum: none can wait for another to be ready.
  podManagementPolicy: Parallel
  # A rolling update waits until each restarted node has caught up. With Parallel it ignores the pods that it has not
  # reached yet: if one of them is down, the quorum is lost until a node is back. OnDelete leaves each step to you.
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  # A margin for a node that fails soon after it is ready. With Parallel, some versions of Kubernetes ignore it.
  minReadySeconds: 10
  # Volumes stay when pods go. A node whose volume is lost does not rejoin by itself.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  template:
    metadata:
      labels: {{ include "skein.labels" . }}
      {{- /* The checksum restarts the pods when a setting changes. */}}
      {{- $checksum := dict "checksum/config" (include "skein.config" . | sha256sum) }}
      annotations: {{ merge $checksum .Values.podAnnotations | toJson }}
    spec:
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{- toYaml . | nindent 8 }}
      {{- end }}
      # A node that is told to stop hands its leadership over by itself, so no preStop hook is needed. That takes up to
      # raft.drain_ms, 5 s; then connections close and the log is flushed.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: {{ eq $zoneFrom "machine" }}
      {{- if eq $zoneFrom "machine" }}
      serviceAccountName: {{ .Release.Name }}
      {{- end }}
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each start would go through every file of a large log.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if .Values.oneNodePerMachine }}
      affinity:
        podAntiAffinity:
          # Two nodes on one machine would be lost together, and with them the majority.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ include "skein.labels" . }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ if .Values.requireZoneSpread }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
          labelSelector:
            matchLabels: {{ include "skein.labels" . }}
      containers:
        - name: node
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          env:
            - name: SKEIN_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # Lets a node with a new volume take the place of the node that was here before.
            # See docs/operate/nodes.md.
            - name: SKEIN_JOIN_TOKEN
              valueFrom:
                secretKeyRef: {name: {{ .Release.Name }}-join, key: token, optional: true}
            {{- with include "skein.joinAs" . }}
            # An added pod without a token invites itself, as this administrator.
            - {name: SKEIN_JOIN_AS, value: {{ quote . }}}
            {{- end }}
            {{- if ne $zoneFrom "none" }}
            # Kubernetes copies this label from the machine since 1.35. Without it, the variable is empty.
            - name: SKEIN_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- if eq $zoneFrom "machine" }}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: SKEIN_KUBERNETES_NODE, value: "https://kubernetes.default.svc/api/v1/nodes/$(MACHINE)"}
            - {name: SKEIN_KUBERNETES_ACCOUNT, value: /var/run/secrets/kubernetes.io/serviceaccount}
            {{- end }}
            - {name: SKEIN_LOG_FORMAT, value: json}
            - {name: SKEIN_LISTEN_AMQP, value: "0.0.0.0:5672"}
            - {name: SKEIN_LISTEN_KAFKA, value: "0.0.0.0:9092"}
            # Without logins, the gRPC port is open to the same clients. Where a login is required, this has no effect.
            - {name: SKEIN_AMQP_GUEST, value: anywhere}
            {{- with .Values.externalKafka.address }}
            # Not {node_id}: a replacement node has a new id, but the same pod and Service.
            - name: SKEIN_KAFKA_ADVERTISE
              value: {{ replace "{ordinal}" "$(SKEIN_NODE_ID)" . | quote }}
            {{- end }}
            {{- with (.Values.outside).kafkaAddress }}
            - name: SKEIN_ADVERTISE_LISTENERS
              value: {{ print "kafka/outside=" (replace "{ordinal}" "$(SKEIN_NODE_ID)" .) | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- if $secure }}
            - {name: peer, containerPort: 7301}
            {{- end }}
            - {name: grpc, containerPort: 7101}
            - {name: http, containerPort: 7201}
            - {name: amqp, containerPort: 5672}
            - {name: kafka, containerPort: 9092}
            {{- range $protocol, $port := include "skein.outsidePorts" . | fromYaml }}
            - {name: outside-{{ $protocol }}, containerPort: {{ $port }}}
            {{- end }}
          # A node answers here once it has read its log and found the others, which may take long. Ending it meanwhile
          # would not help, so it has half an hour.
          startupProbe:
            httpGet: {path: /livez, port: http{{ if $secure }}, scheme: HTTPS{{ end }}}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 360
          # Not /readyz: a node that has lost the majority comes back by itself, and restarts would only delay that.
          livenessProbe:
            httpGet: {path: /livez, port: http{{ if $secure }}, scheme: HTTPS{{ end }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Disks tend to fill up together, and the consumers that free space must still reach a node.
          readinessProbe:
            {{- $standby := empty (.Values.settings.archive).standby | ternary "" "&exclude=standby" }}
            httpGet: {path: "/readyz?exclude=disk{{ $standby }}", port: http{{ if $secure }}, scheme: HTTPS{{ end }}}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 2
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            {{- if $secure }}
            # The whole volume: files that are mounted by subPath do not follow a changed Secret.
            - {name: secrets, mountPath: /etc/skein-secrets, readOnly: true}
            {{- end }}
            {{- if (.Values.outside).certificateSecret }}
            - {name: outside, mountPath: /etc/skein-outside, readOnly: true}
            {{- end }}
            - {name: data, mountPath: /var/lib/skein}
            - {name: config, mountPath: /etc/skein, readOnly: true}
            # skein-node dump copies checkpoints there.
            - {name: tmp, mountPath: /tmp}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if $secure }}
        - name: secrets
          projected:
            # 0440. The files belong to root, and the node reads them through the pod's fsGroup.
            defaultMode: 288
            sources:
              - secret:
                  name: {{ include "skein.secret" . }}
              {{- if eq .Values.security.mode "cert-manager" }}
                  items: [{key: password, path: admin-password}]
              - secret:
                  name: {{ .Release.Name }}-ca
                  items: [{key: tls.crt, path: ca.crt}, {key: tls.key, path: ca.key}]
              {{- range seq (int .Values.initialNodes) | splitList " " }}
              - secret:
                  name: {{ $.Release.Name }}-node-{{ . }}
                  items: [{key: tls.crt, path: node-{{ . }}.crt}, {key: tls.key, path: node-{{ . }}.key}]
              {{- end }}
              {{- end }}
        {{- end }}
        {{- with (.Values.outside).certificateSecret }}
        - name: outside
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        - name: config
          configMap: {name: {{ .Release.Name }}-node}
        - name: tmp
          emptyDir: {}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {{ include "skein.labels" . }}
      spec:
        {{- with .Values.storage.className }}
        storageClassName: {{- toYaml . | nindent 10 }}
        {{- end }}
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ .Values.storage.size }}}
