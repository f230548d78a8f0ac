version: v2
clean: true
inputs:
  - directory: ../../proto/schema
    paths:
      - ../../proto/schema/skein/broker/v1/cluster.proto
      - ../../proto/schema/skein/broker/v1/transactions.proto
plugins:
  - local: protoc-gen-es
    out: src/gen
    include_imports: true
    opt: [target=ts, import_extension=js]
