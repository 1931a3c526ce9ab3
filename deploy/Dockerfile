# Builds Quorate from source. The machine needs only Docker.
ARG RUST_IMAGE=rust:1.95-bookworm
FROM ${RUST_IMAGE} AS build
WORKDIR /build
COPY Cargo.toml Cargo.lock ./
# Has the page size for ARM.
COPY .cargo .cargo
# Not built, but Cargo.toml refers to files in these folders.
COPY benches benches
COPY tests tests
COPY src src
COPY LICENSE-APACHE LICENSE-MIT ./
COPY deploy/notices deploy/notices
RUN command -v python3 || (apt-get update && apt-get install --yes --no-install-recommends python3)
RUN install -D --mode 644 --target-directory /doc LICENSE-APACHE LICENSE-MIT \
    && python3 deploy/notices >/doc/THIRD-PARTY-NOTICES
# For `quorate --version`: --build-arg QUORATE_COMMIT=$(git rev-parse --short=8 HEAD)
ARG QUORATE_COMMIT
# Linked statically, so that the final image needs no libraries.
RUN RUSTFLAGS="-C target-feature=+crt-static" cargo build --locked --profile image --bin quorate \
        --target "$(rustc -vV | sed -n 's/^host: //p')" \
    && cp target/*/image/quorate /quorate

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
