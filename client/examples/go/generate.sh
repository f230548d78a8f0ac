#!/bin/sh
# Writes the stubs into gen/, with protoc and the plugins that go.mod names.
set -eu
cd "$(dirname "$0")"
schema=../../../proto/schema
GOBIN="$PWD/bin" go install tool
rm -rf gen
mkdir gen
PATH="$PWD/bin:$PATH" protoc -I "$schema" --go_out=gen --go-grpc_out=gen "$schema"/skein/broker/v1/*.proto
