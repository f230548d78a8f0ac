#!/bin/sh
# Lints and tests the package. Needs protoc, and the programs' absolute paths in SKEIN_NODE_BIN and SKEIN_BIN.
set -eu
cd "$(dirname "$0")"
export CGO_ENABLED=0
if gofmt -l . | grep ''; then
    echo "run gofmt -w on these files" >&2
    exit 1
fi
fresh=$(mktemp)
trap 'rm "$fresh"' EXIT
./generate.sh "$fresh"
if ! cmp "$fresh" internal/pb/schema.pb.go; then
    echo "the schema has changed; run client/go/generate.sh" >&2
    exit 1
fi
go vet ./...
go test -count=1 .
