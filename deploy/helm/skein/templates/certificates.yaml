{{- if eq .Values.security.mode "cert-manager" -}}
# A CA for this cluster alone, and a certificate for each node.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .Release.Name }}-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-ca
spec:
  secretName: {{ .Release.Name }}-ca
  issuerRef: {name: {{ .Release.Name }}-self-signed}
  isCA: true
  commonName: Skein CA
  duration: 87600h
  # A renewal keeps the key, so that what the CA has signed stays valid.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .Release.Name }}-ca
spec:
  ca: {secretName: {{ .Release.Name }}-ca}
{{- range seq (int .Values.initialNodes) | splitList " " }}
{{- $hosts := list (include "skein.host" $ | replace "{node_id}" .) (include "skein.service" $) "localhost" }}
{{- $ips := list "127.0.0.1" }}
{{- with $.Values.externalKafka.address | replace "{ordinal}" . | splitList ":" | first }}
{{- if regexMatch "^[0-9.]+$" . }}{{ $ips = append $ips . }}{{ else }}{{ $hosts = append $hosts . }}{{ end }}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-node-{{ . }}
spec:
  secretName: {{ $.Release.Name }}-node-{{ . }}
  issuerRef: {name: {{ $.Release.Name }}-ca}
  commonName: {{ $.Release.Name }}-{{ . }}
  uris: ["skein://{{ $.Release.Name }}/node/{{ . }}"]
  dnsNames: {{ concat $hosts $.Values.security.extraHosts | toJson }}
  ipAddresses: {{ toJson $ips }}
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
{{- end }}
