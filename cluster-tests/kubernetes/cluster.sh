# shellcheck shell=bash
# Starts Kubernetes in the namespaces and the directory that run.sh has made. No image is pulled.

MACHINE=10.200.0.1

# usage: start_cluster <image archive>
start_cluster() {
  isolate
  start_control_plane
  start_runtime "$1"
  start_machine
}

# Repeats a command until it succeeds, for five minutes at most.
eventually() {
  local give_up_at=$((SECONDS + 300))
  until "$@" >attempt 2>&1; do
    ((SECONDS < give_up_at)) || fail "gave up on $*: $(cat attempt)"
    sleep 1
  done
}

fail() {
  echo "$*" >&2
  exit 1
}

daemon() {
  "$@" >"/var/log/$1.log" 2>&1 &
}

isolate() {
  [[ $(</proc/1/comm) == catatonit && -z $(ip -oneline address) ]] || fail "start this with run.sh"
  hostname machine
  ip link set lo up
  # Services need a default route. This one leads nowhere.
  ip link add machine type bridge
  ip address add "$MACHINE/24" dev machine
  ip link set machine up
  ip route add default dev machine

  mount -t tmpfs tmpfs /run
  mount --bind ../lib /var/lib
  mount --bind ../log /var/log
  # With systemd-resolved, the file is a link into /run.
  local resolver controllers setting
  resolver=$(realpath --canonicalize-missing /etc/resolv.conf)
  [[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
  printf 'nameserver %s\nsearch cluster.local\noptions ndots:5\n' "$MACHINE" >resolv.conf
  mount --bind resolv.conf "$resolver"

  umount --recursive /sys/fs/cgroup
  if [[ $(</proc/self/cgroup) == 0::/ ]]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/daemons
    for setting in 1 "$PPID" "$$"; do echo "$setting" >/sys/fs/cgroup/daemons/cgroup.procs; done
  else
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
      [ -z "$controllers" ] ||
        mount --mkdir -t cgroup -o "${controllers/name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done </proc/self/cgroup
  fi

  # These sysctls are the whole machine's. The kubelet gets files with the values that it would set.
  for setting in vm kernel fs; do mount --bind --read-only "/proc/sys/$setting" "/proc/sys/$setting"; done
  for setting in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1} \
    kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
  done
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2048
  export KUBECONFIG=$PWD/kubeconfig
  cat >kubeconfig <<EOF
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$MACHINE:6443", certificate-authority: $PWD/apiserver.crt}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test, namespace: skein}}]
current-context: test
EOF
  daemon etcd --data-dir /run/etcd
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --advertise-address "$MACHINE" \
    --service-cluster-ip-range 10.201.0.0/24 --token-auth-file tokens.csv --authorization-mode RBAC \
    --service-account-issuer test --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key --kubelet-preferred-address-types InternalIP
  eventually kubectl get --raw /readyz
  daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --flex-volume-plugin-dir /run/flex \
    --root-ca-file apiserver.crt
  daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false
}

start_runtime() {
  mkdir cni
  cat >cni/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.202.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
EOF
  cat >containerd.toml <<EOF
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
EOF
  daemon containerd --config containerd.toml
  eventually ctr version
  gunzip <"$1" | ctr --namespace k8s.io images import -

  # The image that holds a pod's namespaces.
  tar -chf layer.tar -C "$(dirname "$(command -v catatonit)")" catatonit
  tar -xzf "$1" config.json
  sed -i -E "s/[0-9a-f]{64}/$(sha256sum layer.tar | cut -c-64)/"'
    s|"Entrypoint":[^}]*|"Entrypoint":["/catatonit","-P"]|' config.json
  echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
  tar -c manifest.json config.json layer.tar | ctr --namespace k8s.io images import -
}

start_machine() {
  cat >kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$MACHINE]
clusterDomain: cluster.local
protectKernelDefaults: true
oomScoreAdj: $(</proc/self/oom_score_adj)
failSwapOn: false
volumePluginDir: /run/flex
evictionHard: {nodefs.available: 100Mi}
imageGCHighThresholdPercent: 100
EOF
  cat >Corefile <<EOF
. {
  bind $MACHINE
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
  }
}
EOF
  daemon kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$MACHINE"
  eventually kubectl wait --for condition=Ready node/machine
  # The size of the conntrack table is the whole machine's too.
  daemon kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0 --oom-score-adj "$(</proc/self/oom_score_adj)"
  daemon coredns
  eventually getent hosts kubernetes.default.svc
}

# Adds a local volume for each name.
add_volumes() {
  local name
  for name; do
    mkdir -p "/var/lib/volumes/$name"
    kubectl create --filename - <<EOF
apiVersion: v1
kind: PersistentVolume
metadata: {name: $name}
spec:
  capacity: {storage: 20Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/$name}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
EOF
  done
}
