# shellcheck shell=bash
# Keeps builds and tools outside the checkout, so that the next run on this machine redoes only what has changed.
# `.ci/run` sources this.

# One run leaves about 6 GiB. Old versions of dependencies pile up.
CACHE_GIB_MAX=24

# Changes to a copy of the checkout in the cache, and sets `cache` and CARGO_TARGET_DIR. Does nothing if there is a target
# directory already.
use_cache() {
  [ -z "${CARGO_TARGET_DIR:-}" ] && [ ! -e target ] || return 0
  local dir=${XDG_CACHE_HOME:-${HOME:-}/.cache}/skein-ci
  if prepare_cache "$dir" && copy_checkout "$dir" && cd "$dir/tree"; then
    cache=$dir
    export CARGO_TARGET_DIR=$cache/target
  else
    echo "building in target/: this is no git checkout, or $dir is in use, not writable, or short of space" >&2
  fi
}

# Locks the cache, and removes what cannot be trusted.
prepare_cache() {
  local used free
  mkdir -p "$1" && exec 9>"$1/lock" && flock --nonblock 9 || return
  used=$(du -s -BG "$1" | cut -dG -f1) && free=$(df -BG --output=avail "$1" | tr -dc 0-9) || return
  ((used < CACHE_GIB_MAX && used + free >= CACHE_GIB_MAX)) || rm -rf "$1"/{target,tree}
  ((used + free >= CACHE_GIB_MAX)) && mkdir -p "$1/target" || return
  # After a run that failed or was killed, a tool may be half installed.
  if ! tools_key | cmp -s - "$1/passed"; then
    find "$1/target" -mindepth 1 -maxdepth 1 ! -name debug ! -name lint ! -name copy.git ! -name timings.tsv \
      -exec rm -rf {} + || return
  fi
  rm -f "$1/passed"
}

# Updates the copy. Cargo compares the times of files and compiles their paths in, so the copy stays in one place, and
# only the files whose content differs are written. The index of those lies with the builds: whoever clears their
# directory also makes every file new.
copy_checkout() {
  local repository tree git=(git --git-dir="$1/target/copy.git")
  repository=$(git rev-parse --absolute-git-dir) && mkdir -p "$1/tree" || return
  [ -d "$1/target/copy.git" ] || git init --quiet --bare "$1/target/copy.git" || return
  rm -f "$1"/target/copy.git/{source,*.lock} "$1/tree/.git"
  GIT_INDEX_FILE=$1/target/copy.git/source "${git[@]}" --work-tree=. add --all &&
    tree=$(GIT_INDEX_FILE=$1/target/copy.git/source "${git[@]}" write-tree) &&
    "${git[@]}" -C "$1/tree" --work-tree=. read-tree --reset -u "$tree" &&
    "${git[@]}" -C "$1/tree" --work-tree=. clean --quiet -ffdx --exclude=node_modules &&
    # The checks read the checkout's history.
    echo "gitdir: $repository" >"$1/tree/.git"
}

# Tools are installed again each month, and when the script that chooses their versions changes.
tools_key() {
  date +%Y-%m
  cksum <.ci/run
}

# Marks the tools in the cache as complete.
keep_tools() {
  [ -z "${cache:-}" ] || tools_key >"$cache/passed"
}
