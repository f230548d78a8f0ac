# What changes in ../kubernetes/statefulset.yaml.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skein
spec:
  template:
    spec:
      containers:
        - name: node
          ports:
            - {name: peer, containerPort: 7301}
          # Probes need no login, and the kubelet does not verify certificates.
          startupProbe:
            httpGet: {scheme: HTTPS}
          livenessProbe:
            httpGet: {scheme: HTTPS}
          readinessProbe:
            httpGet: {scheme: HTTPS}
          volumeMounts:
            # The whole volume: files that are mounted by subPath do not follow a changed Secret.
            - {name: secrets, mountPath: /etc/skein-secrets, readOnly: true}
      volumes:
        - name: secrets
          projected:
            # 0440. The files belong to root, and the node reads them through the pod's fsGroup.
            defaultMode: 288
            sources:
              - secret: {name: skein}
