#!/usr/bin/env bash
# Renders the plain manifests from the chart. With --check, fails if they are not current, and writes nothing.
#
# The kustomizations and their two patches are not rendered: a patch must leave alone what users edit in the base.
# A test compares what they build with the chart.
set -euo pipefail
cd "$(dirname "$0")/.."
if [[ $* != "" && $* != --check ]]; then
  echo "usage: render.sh [--check]" >&2
  exit 2
fi
check=${1:-}

# usage: render <security.mode> <template> <file>
render() {
  local text
  # Kustomize sets the image's tag, and restarts pods by the ConfigMap's name instead of a checksum.
  text=$(helm template skein helm/skein --namespace skein --set "security.mode=$1" --show-only "templates/$2" \
    2> >(grep -v 'found symbolic link' >&2) |
    sed '1d; /^# Source: /d; /checksum\/config/d; /^$/d; s/image: skein:.*/image: skein/')
  if [[ $3 == *.toml ]]; then
    # Without the threads, which would not follow an overlay's CPU request.
    text=$(sed '1,/node.toml: |/d; s/^    //; /^\[runtime\]/,+2d' <<<"$text")
  fi
  text="# Rendered from the chart by ../helm/render.sh."$'\n'$text
  if [ -z "$check" ]; then
    echo "$text" >"$3"
  elif ! diff -u "$3" - <<<"$text" >&2; then
    echo "deploy/$3 differs from the chart: change the chart, and run deploy/helm/render.sh" >&2
    exit 1
  fi
}

for file in services.yaml statefulset.yaml disruption-budget.yaml; do
  render open "$file" "kubernetes/$file"
done
render open config.yaml kubernetes/node.toml
render secret config.yaml kubernetes-secure/node.toml
render cert-manager certificates.yaml kubernetes-cert-manager/certificates.yaml
