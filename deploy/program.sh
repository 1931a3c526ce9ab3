# To be sourced in the root of the checkout. Shared by deploy/build and deploy/release, which need a static program.

fail() {
    echo "deploy/${0##*/}: $*" >&2
    exit 1
}

# Prints nothing outside of a git checkout.
current_commit() {
    local commit
    [ -e .git ] && commit=$(git rev-parse --short=8 HEAD 2>/dev/null) || return 0
    if [ -n "$(git --no-optional-locks status --porcelain)" ]; then commit+=-modified; fi
    echo "$commit"
}

# Sets `binary` to QUORATE_BINARY, or else to a program that it builds. Fails unless that is linked statically.
static_program() {
    local headers
    binary=${QUORATE_BINARY:-}
    [ -n "$binary" ] || build_program
    headers=$(readelf --program-headers "$binary") || fail "$binary is not a Linux program; nothing was written"
    [[ $headers != *INTERP* ]] || fail "$binary is not linked statically; nothing was written." \
        "Without QUORATE_BINARY, this script builds a static program"
}

# write_licenses DIRECTORY: the notices describe this checkout and machine, also with QUORATE_BINARY.
write_licenses() {
    install -D --mode 644 --target-directory "$1" LICENSE-APACHE LICENSE-MIT
    deploy/notices >"$1/THIRD-PARTY-NOTICES" || fail "cannot collect the notices of the libraries; nothing was built"
    chmod 644 "$1/THIRD-PARTY-NOTICES"
}

build_program() {
    local profile=${QUORATE_PROFILE:-image} commit=${QUORATE_COMMIT:-$(current_commit)} host
    host=$(rustc -vV | sed -n 's/^host: //p')
    [[ $host == *-linux-* ]] ||
        fail "a Linux program cannot be built on $host; use docker compose up, which builds inside Docker"
    env ${commit:+QUORATE_COMMIT="$commit"} RUSTFLAGS="--cfg tokio_unstable -C target-feature=+crt-static" \
        cargo build --locked --bin quorate --profile "$profile" --target "$host" --target-dir target
    if [ "$profile" = dev ]; then profile=debug; fi
    binary=target/$host/$profile/quorate
    ! grep --quiet QUORATE_INJECTED "$binary" || fail "$binary contains the injected faults of the tests; nothing was written." \
        "Remove --cfg quorate_injected from the flags of the compiler"

    # Older versions load their resolver from shared libraries, even in a static binary.
    if [[ $host == *-gnu* && $(getconf GNU_LIBC_VERSION) =~ ^glibc\ 2\.([0-9]+) ]] && ((BASH_REMATCH[1] < 34)); then
        echo "deploy/${0##*/}: warning: with ${BASH_REMATCH[0]}, the program resolves no host names in an image or on" \
            "another system; use glibc 2.34 or later, or build the image with:" \
            "docker build --file deploy/Dockerfile --tag quorate:${QUORATE_TAG:-latest} ." >&2
    fi
}
