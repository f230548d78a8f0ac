# shellcheck shell=bash
# Keeps compiled dependencies and fetched tools outside the checkout, so that the next checkout on this machine reuses
# them. `.ci/run` sources this.

# One run leaves about a third of this. Old versions of dependencies pile up.
CACHE_GIB_MAX=24

# Points CARGO_TARGET_DIR at the cache, unless the checkout has a target directory, or the cache is in use or unusable.
use_cache() {
  local base=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
  [ -z "${CARGO_TARGET_DIR:-}" ] && [ ! -e target ] && [ -n "$base" ] && command -v flock >/dev/null || return 0
  local cache=$base/skein-ci
  mkdir -p "$cache/target" 2>/dev/null && [ -w "$cache" ] || return 0
  exec 9>"$cache/lock"
  flock --nonblock 9 || return 0
  local used free
  used=$(du -s -BG "$cache" | cut -dG -f1)
  free=$(df -BG --output=avail "$cache" | tr -dc 0-9)
  ((used + free >= CACHE_GIB_MAX)) || return 0
  ((used < CACHE_GIB_MAX)) || rm -rf "$cache/target"
  export CARGO_TARGET_DIR=$cache/target
  # Cargo compares only the times of source files, and could take another checkout's crates for these.
  local profile
  for profile in dev release; do
    cargo clean --quiet --locked --workspace --profile "$profile"
  done
  cargo clean --quiet --locked --workspace --target-dir "$CARGO_TARGET_DIR/lint"
}
