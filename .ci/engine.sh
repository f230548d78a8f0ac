# shellcheck shell=bash
# A Docker engine for the container test, for root. It has a network namespace of its own, so that the machine's network
# and firewall stay as they are. `.ci/run` sources this.

# Starts the engine, makes `cargo xtask test` run the container test beside it, and arranges for its end when the shell exits.
start_engine() {
  SKEIN_ENGINE_DIR=$(mktemp -d)
  export SKEIN_ENGINE_DIR SKEIN_ENGINE_NETWORK="skein-engine-$$"
  trap stop_engine EXIT
  ip netns add "$SKEIN_ENGINE_NETWORK" || return
  local inside=(nsenter --net="/run/netns/$SKEIN_ENGINE_NETWORK") dir=$SKEIN_ENGINE_DIR
  "${inside[@]}" ip link set lo up || return
  # Without the cache's lock: the engine outlives a run that is killed.
  "${inside[@]}" dockerd --host "unix://$dir/sock" --data-root "$dir/data" --exec-root "$dir/run" \
    --pidfile "$dir/pid" </dev/null >"$dir/log" 2>&1 9>&- &
  engine=$!
  local give_up_at=$((SECONDS + 60))
  until PATH="/usr/bin:$PATH" docker --host "unix://$dir/sock" version >/dev/null 2>&1; do
    if ! kill -0 "$engine" 2>/dev/null || ((SECONDS > give_up_at)); then
      tail -n 20 "$dir/log" >&2
      return 1
    fi
    sleep 0.2
  done
  export SKEIN_TEST_RUNNER="$PWD/.ci/in-engine-network"
}

stop_engine() {
  if [ -n "${engine:-}" ]; then
    kill "$engine" 2>/dev/null || true
    wait "$engine" || true
  fi
  ip netns delete "$SKEIN_ENGINE_NETWORK" 2>/dev/null || true
  # The engine may leave mounts behind. The deepest go first.
  findmnt --raw --noheadings --output TARGET | awk -v dir="$SKEIN_ENGINE_DIR/" 'index($0, dir) == 1' | sort -r |
    xargs --no-run-if-empty umount || true
  rm -rf --one-file-system "$SKEIN_ENGINE_DIR" || true
}
