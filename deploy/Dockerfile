# The image of a node. It holds skein-node, the command line skein, the few shared libraries that they name, the public
# CAs and an empty data directory; no shell.
#
# From source:
#   docker build --file deploy/Dockerfile --tag skein .
#
# From programs that were built on this machine, without pulling any image:
#   cargo build --release
#   deploy/image-files.sh target/release target/image
#   docker build --file deploy/Dockerfile --target prebuilt --tag skein target/image

FROM scratch AS base
# A number, since there is no /etc/passwd; Kubernetes also wants to see that it is not 0.
USER 10001:10001
EXPOSE 5672 7101 7201 7301 9092
ENTRYPOINT ["/bin/skein-node"]
CMD ["run", "--config", "/etc/skein/node.toml"]

FROM base AS prebuilt
COPY root /
# An empty directory named skein. A new volume takes over its owner.
COPY --chown=10001:10001 data /var/lib

FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --locked --release --bin skein-node --bin skein \
 && deploy/image-files.sh target/release /image

FROM base
COPY --from=build /image/root /
COPY --from=build --chown=10001:10001 /image/data /var/lib
