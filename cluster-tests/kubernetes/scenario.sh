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
key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 30)
openssl req -x509 "${key[@]}" -subj /CN=company -keyout company.key -out company.crt
openssl req -x509 "${key[@]}" -subj /CN=mq -CA company.crt -CAkey company.key -keyout mq.key -out mq.crt \
  -addext "subjectAltName=IP:$MACHINE" -addext basicConstraints=CA:FALSE
kubectl create secret tls mq --cert mq.crt --key mq.key
helm install skein "$chart" --wait --set oneNodePerMachine=false,resources.requests.cpu=300m,zoneFrom=machine \
  --set "outside.type=NodePort,outside.host=$MACHINE,outside.kafkaAddress=$MACHINE:3008{ordinal}" \
  --set outside.certificateSecret=mq,monitoring.dashboard=true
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

step "connect Kafka clients inside and outside at once, each with its own CA and addresses"
kafka=(kcat -m 60 -X security.protocol=SASL_SSL -X sasl.mechanism=PLAIN -X sasl.username=admin
  -X "sasl.password=$SKEIN_PASSWORD")
# The client inside has the network of a pod.
inside=(nsenter --net --target "$(pgrep --oldest --exact skein-node)" "${kafka[@]}" -b skein.skein.svc:9092
  -X "ssl.ca.location=$SKEIN_CA")
outside=("${kafka[@]}" -b "$MACHINE:30081" -X ssl.ca.location=company.crt)
skein queue create events --partitions 8 --retention limits --max-age 1d
[ "$("${inside[@]}" -L | grep -c "broker \(.\) at skein-\1.skein-nodes")" = 3 ] || fail "wrong addresses inside"
[ "$("${outside[@]}" -L | grep -c "broker \(.\) at $MACHINE:3008\1")" = 3 ] || fail "wrong addresses outside"
"${inside[@]}" -C -t events -c 2000 -q >inside &
readers=($!)
"${outside[@]}" -C -t events -c 2000 -q >outside &
readers+=($!)
seq 1 1000 | sed 's/.*/&:&/' | "${inside[@]}" -P -t events -K :
seq 1001 2000 | sed 's/.*/&:&/' | "${outside[@]}" -P -t events -K :
wait "${readers[@]}"
for side in inside outside; do sort -n "$side" | cmp - <(seq 2000); done
[[ $(skein --servers "$MACHINE:30102" --ca company.crt cluster status --json) == *"$MACHINE:30102"* ]] ||
  fail "gRPC's clients outside are told other addresses"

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

step "uninstall, and install over the same volumes with externalKafka"
helm get values skein --output yaml >values.yaml
helm uninstall skein --wait --cascade foreground
helm install skein "$chart" --values values.yaml \
  --set "externalKafka.type=NodePort,externalKafka.address=$MACHINE:3009{ordinal}" >/dev/null
settle

step "read everything, with Kafka's protocol through the node ports and with gRPC"
kafka+=(-b "$MACHINE:30091" -X "ssl.ca.location=$SKEIN_CA")
[ "$("${kafka[@]}" -L | grep -c "broker \(.\) at $MACHINE:3009\1")" = 5 ] || fail "nodes advertise other addresses"
"${kafka[@]}" -C -t orders -e -q | sort -n | cmp - sent
skein consume orders | sort -n | cmp - sent
step "all $(wc -l <sent) confirmed messages were read exactly once"
