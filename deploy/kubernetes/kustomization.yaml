# An open cluster of three nodes: kubectl apply --kustomize deploy/kubernetes
# ../kubernetes-secure adds TLS and logins to it.
# Needs Kubernetes 1.28 or newer, for ordinals that begin at 1 and their label. The names of the nodes in node.toml
# contain the namespace: if you change one, change the other.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: skein
labels:
  - pairs: {app.kubernetes.io/name: skein}
    includeSelectors: true
    includeTemplates: true
resources:
  - namespace.yaml
  - services.yaml
  - statefulset.yaml
  - disruption-budget.yaml
configMapGenerator:
  # Its name has a hash of the file: when you apply a changed setting, the pods restart, one after another.
  - name: skein-node
    files: [node.toml]
images:
  # The image that deploy/Dockerfile builds, as your registry names it.
  - name: skein
    newName: skein
    newTag: latest
