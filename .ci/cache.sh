# shellcheck shell=bash
# Keeps compiled dependencies outside the checkout, so that the next checkout on this machine reuses them.
# `.ci/run` sources this.

# One run leaves about 4 GiB. Old versions of dependencies pile up.
CACHE_GIB_MAX=24

# Points CARGO_TARGET_DIR at the cache, unless there is a target directory already.
use_cache() {
  [ -z "${CARGO_TARGET_DIR:-}" ] && [ ! -e target ] || return 0
  local cache=${XDG_CACHE_HOME:-${HOME:-}/.cache}/skein-ci
  if prepare_cache "$cache"; then
    export CARGO_TARGET_DIR=$cache/target
  else
    echo "building in target/: $cache is in use, not writable, or short of space" >&2
  fi
}

# Locks the cache, and removes all but the compiled dependencies.
prepare_cache() {
  local dir=$1/target used free
  mkdir -p "$dir" && exec 9>"$1/lock" && flock --nonblock 9 || return
  used=$(du -s -BG "$dir" | cut -dG -f1) && free=$(df -BG --output=avail "$dir" | tr -dc 0-9) || return
  ((used < CACHE_GIB_MAX && used + free >= CACHE_GIB_MAX)) || rm -rf "$dir"
  ((used + free >= CACHE_GIB_MAX)) && mkdir -p "$dir" || return
  # Tools may be outdated or half installed; their installers cache the downloads.
  find "$dir" -mindepth 1 -maxdepth 1 ! -name debug ! -name lint -exec rm -rf {} + || return
  # Cargo compares only the times of source files, and could take another checkout's crates for these.
  cargo clean --quiet --locked --workspace --target-dir "$dir" &&
    cargo clean --quiet --locked --workspace --target-dir "$dir/lint"
}
