# The cluster of ../kubernetes, with TLS and logins: kubectl apply --kustomize deploy/kubernetes-secure
# Its pods wait for the Secret `skein`, which ../README.md makes with skein-node init.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: skein
resources:
  - ../kubernetes
configMapGenerator:
  - name: skein-node
    behavior: replace
    files: [node.toml]
patches:
  - path: statefulset.yaml
