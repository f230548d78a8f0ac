# Rendered from the chart by ../helm/render.sh.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: skein-ca
spec:
  secretName: skein-ca
  issuerRef: {name: skein-self-signed}
  isCA: true
  commonName: Skein CA
  duration: 87600h
  # A renewal keeps the key, so that what the CA has signed stays valid.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: skein-node-1
spec:
  secretName: skein-node-1
  issuerRef: {name: skein-ca}
  commonName: skein-1
  uris: ["skein://skein/node/1"]
  dnsNames: ["skein-1.skein-nodes.skein.svc","skein.skein.svc","localhost"]
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: skein-node-2
spec:
  secretName: skein-node-2
  issuerRef: {name: skein-ca}
  commonName: skein-2
  uris: ["skein://skein/node/2"]
  dnsNames: ["skein-2.skein-nodes.skein.svc","skein.skein.svc","localhost"]
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: skein-node-3
spec:
  secretName: skein-node-3
  issuerRef: {name: skein-ca}
  commonName: skein-3
  uris: ["skein://skein/node/3"]
  dnsNames: ["skein-3.skein-nodes.skein.svc","skein.skein.svc","localhost"]
  ipAddresses: ["127.0.0.1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
---
# A CA for this cluster alone, and a certificate for each node.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: skein-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: skein-ca
spec:
  ca: {secretName: skein-ca}
