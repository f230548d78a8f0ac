#!/bin/sh
# Generates the part of the schema that this package uses, into internal/pb or the given file. Needs protoc.
set -eu
cd "$(dirname "$0")"
schema=../../proto/schema
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT
protoc -I "$schema" --include_imports -o "$scratch/all" "$schema"/skein/broker/v1/*.proto
go run ./internal/prune <"$scratch/all" >"$scratch/pruned"
protoc --descriptor_set_in="$scratch/pruned" --plugin=protoc-gen-go="$(go tool -n protoc-gen-go)" \
    --go_out="$scratch" skein/goclient/schema.proto
# Only the first comment stays. The others include protoc's version, which differs between machines.
sed '2,${/^[[:space:]]*\/\//d;}' "$scratch/skein/internal/pb/schema.pb.go" | gofmt >"${1:-internal/pb/schema.pb.go}"
