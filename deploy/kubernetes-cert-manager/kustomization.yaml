# The cluster of ../kubernetes-secure, with certificates that cert-manager issues and renews:
# kubectl apply --kustomize deploy/kubernetes-cert-manager
# Its pods wait for the Secret `skein-admin` with the first password; see ../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: skein
resources:
  - ../kubernetes-secure
  - certificates.yaml
patches:
  - path: statefulset.yaml
