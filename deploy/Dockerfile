# Builds Quorate from source. The machine needs only Docker.
ARG RUST_IMAGE=rust:1.100-bookworm

# The packages with empty sources. This changes only with the manifests, so Docker keeps the compiled dependencies.
FROM ${RUST_IMAGE} AS outline
WORKDIR /outline
COPY Cargo.toml Cargo.lock ./
COPY benches benches
COPY tests tests
COPY src src
RUN find . -type f ! -name 'Cargo.*' ! -name lib.rs ! -name main.rs -delete \
    && find . -type d -empty -delete \
    && find . -name '*.rs' -exec truncate --size 0 {} + \
    && echo 'fn main() {}' >src/main.rs

FROM ${RUST_IMAGE} AS build
RUN command -v python3 || (apt-get update && apt-get install --yes --no-install-recommends python3)
WORKDIR /build
# Has the page size for ARM.
COPY .cargo .cargo
COPY --from=outline /outline .
# Linked statically, so that the final image needs no libraries.
ENV RUSTFLAGS="-C target-feature=+crt-static"
# The profile `trial` builds sooner, and its program is slower.
ARG QUORATE_PROFILE=image
RUN cargo build --locked --profile "$QUORATE_PROFILE" --bin quorate --target "$(rustc --print host-tuple)"

COPY LICENSE-APACHE LICENSE-MIT ./
COPY deploy/notices deploy/notices
RUN install -D --mode 644 --target-directory /doc LICENSE-APACHE LICENSE-MIT \
    && python3 deploy/notices >/doc/THIRD-PARTY-NOTICES

COPY src src
# For `quorate --version`: --build-arg QUORATE_COMMIT=$(git rev-parse --short=8 HEAD)
ARG QUORATE_COMMIT
# Cargo would take the empty packages for current, since they are newer than the sources.
RUN find src -name '*.rs' -exec touch {} + \
    && cargo build --locked --profile "$QUORATE_PROFILE" --bin quorate --target "$(rustc --print host-tuple)" \
    && cp target/*/"$QUORATE_PROFILE"/quorate /quorate

FROM scratch
COPY --from=build /quorate /quorate
# New volumes inherit the permissions of these directories, so that nodes and backups can run as any user.
RUN ["/quorate", "make-data-directory", "/data"]
RUN ["/quorate", "make-data-directory", "/backups"]
RUN ["/quorate", "make-data-directory", "/keys"]
RUN ["/quorate", "make-data-directory", "/tmp"]
COPY --from=build /doc /usr/share/doc/quorate
# Without /etc/host.conf, glibc would return only the first address that a name has in /etc/hosts.
ENV RESOLV_MULTI=on
ENTRYPOINT ["/quorate"]
CMD ["serve"]
