# shellcheck shell=bash source-path=SCRIPTDIR
# Installs a release as deploy/README.md says, disturbs its pods under load, and reads every confirmed message back.
set -euo pipefail
here=$(dirname "$0")
source "$here/cluster.sh"
dist=$1
chart=$(echo "$dist"/skein-*.tgz)

step() {
  echo "==> ${SECONDS} s: $*"
}

upgrade() {
  helm upgrade skein "$chart" --reuse-values "$@" >/dev/null
}

settle() {
  eventually kubectl wait --for condition=Ready pod/skein-{1,2,3}
  eventually skein cluster rolling-check
}

uids() {
  kubectl get pods --no-headers --output custom-columns=:metadata.uid
}

step "start Kubernetes"
(cd "$dist" && sha256sum --check --quiet SHA256SUMS)
tar -xzf "$dist"/skein-*-"$(uname -m)".tar.gz --strip-components 1
PATH=$PWD:$PATH
start_cluster "$dist"/skein-*-image.tar.gz
trap 'kubectl describe nodes,pods >/var/log/described.log' EXIT

step "validate the plain manifests"
kubectl create namespace skein --save-config
kubectl label namespace skein pod-security.kubernetes.io/enforce=restricted
for plain in kubernetes kubernetes-secure; do
  kubectl apply --dry-run=server --kustomize "$here/../../deploy/$plain"
done

step "install the chart"
add_volumes a b c d e
kubectl label node machine topology.kubernetes.io/zone=east
skein-node init --shared --name skein --hosts 'skein-{node_id}.skein-nodes.skein.svc' \
  --san "skein.skein.svc,$MACHINE" >/dev/null
kubectl create secret generic skein --from-file skein-cluster/shared
helm install skein "$chart" --wait --set oneNodePerMachine=false,resources.requests.cpu=300m,zoneFrom=machine \
  --set "externalKafka.type=NodePort,externalKafka.address=$MACHINE:3009{ordinal},monitoring.dashboard=true"
SKEIN_PASSWORD=$(<skein-cluster/admin-password)
export SKEIN_SERVERS=skein.skein.svc:7101 SKEIN_CA=skein-cluster/ca.crt SKEIN_USER=admin SKEIN_PASSWORD
settle
[[ $(skein cluster status) == *east* ]] || fail "the nodes have no zone"
[[ $(upgrade --set initialNodes=5 2>&1) == *"cannot change initialNodes"* ]] || fail "initialNodes was changed"

step "start the load"
# Partitions, so that the load has several leaders. The publisher succeeds only if every line was confirmed.
skein queue create orders --partitions 8 --timeout 60s
for ((sent = 0; ; sent += 100)); do
  [ ! -e stop ] || break
  seq $((sent + 1)) $((sent + 100))
  sleep 0.1
done | tee sent | skein publish orders &
publisher=$!

step "delete a pod"
kubectl delete pod skein-1
settle

step "kill a node"
container=$(kubectl get pod skein-2 --output 'jsonpath={.status.containerStatuses[0].containerID}')
ctr --namespace k8s.io tasks kill --signal SIGKILL "${container#*//}"
eventually kubectl wait --for 'jsonpath={.status.containerStatuses[0].restartCount}=1' pod/skein-2
settle

step "roll an update"
uids >before
upgrade --set settings.log.cache_bytes=67108864
kubectl rollout status statefulset/skein --timeout 10m
settle
if uids | grep --file before; then fail "the update left out a pod"; fi

step "roll an update with OnDelete"
upgrade --set updateStrategy=OnDelete,settings.log.cache_bytes=33554432
for pod in skein-{3,2,1}; do
  skein cluster rolling-check --wait 10m
  kubectl delete pod "$pod"
done
settle
kubectl wait --for 'jsonpath={.status.updatedReplicas}=3' statefulset/skein

step "add a node with a token, and one that invites itself"
token=$(skein cluster add --json | sed -E 's/.*"join_token":"([^"]*)".*/\1/')
kubectl create secret generic skein-join --from-literal "token=$token"
upgrade --set replicas=4
eventually kubectl wait --for condition=Ready pod/skein-4
kubectl delete secret skein-join
upgrade --set replicas=5
eventually kubectl wait --for condition=Ready pod/skein-5
skein cluster wait
[[ $(helm upgrade skein "$chart" --reset-values 2>&1) == *"would stop the nodes"* ]] ||
  fail "an upgrade dropped the added node"
touch stop
wait "$publisher"

step "uninstall, and install over the same volumes"
helm get values skein --output yaml >values.yaml
helm uninstall skein --wait --cascade foreground
helm install skein "$chart" --values values.yaml >/dev/null
settle

step "read everything, with Kafka's protocol through the node ports and with gRPC"
kafka=(kcat -b "$MACHINE:30091" -m 60 -X security.protocol=SASL_SSL -X "ssl.ca.location=$SKEIN_CA"
  -X sasl.mechanism=PLAIN -X sasl.username=admin -X "sasl.password=$SKEIN_PASSWORD")
[ "$("${kafka[@]}" -L | grep -c "broker \(.\) at $MACHINE:3009\1")" = 5 ] || fail "nodes advertise other addresses"
"${kafka[@]}" -C -t orders -e -q | sort -n | cmp - sent
skein consume orders | sort -n | cmp - sent
step "all $(wc -l <sent) confirmed messages were read exactly once"
