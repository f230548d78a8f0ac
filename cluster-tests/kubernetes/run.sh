#!/usr/bin/env bash
# Runs scenario.sh on a one-machine Kubernetes cluster with network, mount, process and cgroup namespaces of its own.
#
# usage: run.sh <directory that cargo xtask dist wrote>
#        run.sh --missing    prints what this machine lacks
set -euo pipefail
here=$(dirname "$(realpath "$0")")

if [ "${1:?name the directory that cargo xtask dist wrote}" = --missing ]; then
  [ "$(id -u)" = 0 ] || echo root
  for tool in etcd kube-{apiserver,controller-manager,scheduler,proxy} kubelet kubectl helm coredns containerd ctr \
    runc catatonit /usr/lib/cni/ptp ip iptables nsenter pgrep openssl kcat; do
    command -v "$tool" >/dev/null || echo "$tool"
  done
  exit 0
fi
dist=$(realpath "$1")
dir=$(mktemp -d)

# The cluster sees these cgroups as the root of each hierarchy.
cgroups=()
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  # In version 2, a cgroup with processes, such as this shell's, cannot delegate controllers.
  cgroups+=("/sys/fs/cgroup/skein-kubernetes-$$")
else
  while IFS=: read -r _ controllers own; do
    [ -z "$controllers" ] || cgroups+=("/sys/fs/cgroup/${controllers#name=}${own%/}/skein-kubernetes-$$")
  done </proc/self/cgroup
fi

clean_up() {
  local status=$?
  # When the first process of the namespace ends, the kernel kills the others.
  jobs -p | xargs --no-run-if-empty kill -KILL 2>/dev/null || true
  for _ in {1..50}; do
    find "${cgroups[@]}" -depth -type d -delete 2>/dev/null || true
    [ -n "$(ls -d "${cgroups[@]}" 2>/dev/null)" ] || break
    sleep 0.2
  done
  rm -rf "${dir:?}/lib" "$dir/state"
  if ((status == 0)); then rm -r "$dir"; else echo "failed; the logs are in $dir/log" >&2; fi
}
trap clean_up EXIT
trap 'exit 130' INT TERM

mkdir "$dir"/{lib,log,state} "${cgroups[@]}"
(
  for cgroup in "${cgroups[@]}"; do
    for file in cpuset.cpus cpuset.mems; do
      [ ! -e "$cgroup/../$file" ] || cat "$cgroup/../$file" >"$cgroup/$file"
    done
    echo "$BASHPID" >"$cgroup/cgroup.procs"
  done
  cd "$dir/state"
  # Without the caller's kubeconfig, Skein contexts and proxies.
  exec env -i PATH="$PATH" HOME="$PWD" \
    unshare --net --mount --pid --cgroup --uts --ipc --mount-proc --kill-child \
    catatonit -- timeout 1800 bash "$here/scenario.sh" "$dist"
) &
wait $!
