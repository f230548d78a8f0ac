# What changes in ../kubernetes-secure/statefulset.yaml: the same files come from other Secrets.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: skein
spec:
  template:
    spec:
      volumes:
        - name: secrets
          projected:
            sources:
              - secret:
                  name: skein-admin
                  items: [{key: password, path: admin-password}]
              - secret:
                  name: skein-ca
                  items: [{key: tls.crt, path: ca.crt}, {key: tls.key, path: ca.key}]
              - secret:
                  name: skein-node-1
                  items: [{key: tls.crt, path: node-1.crt}, {key: tls.key, path: node-1.key}]
              - secret:
                  name: skein-node-2
                  items: [{key: tls.crt, path: node-2.crt}, {key: tls.key, path: node-2.key}]
              - secret:
                  name: skein-node-3
                  items: [{key: tls.crt, path: node-3.crt}, {key: tls.key, path: node-3.key}]
