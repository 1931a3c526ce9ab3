# To be sourced. Keeps what takes long to install or build, and does not depend on the checkout, in the user's cache folder.
# The folder can be deleted whenever no test runs.

cache=${XDG_CACHE_HOME:-~/.cache}/quorate-tests

# cache_entry NAME INPUT...: prints the directory for these inputs.
cache_entry() {
    echo "$cache/$1-$(printf '%s\n' "${@:2}" | sha256sum | cut --characters -16)"
}

is_cached() {
    [ -e "$1/.complete" ]
}

# fill_cache ENTRY COMMAND...: runs the command with the entry as its last argument, unless it has succeeded before. The entry
# is filled in place, since installed tools contain their own path. Needs `set -e`, so do not call it in a condition.
fill_cache() (
    mkdir -p "$cache"
    exec {lock}>"$1.lock"
    flock "$lock"
    if ! is_cached "$1"; then
        rm -rf "$1"
        "${@:2}" "$1"
    fi
    touch "$1/.complete"
)

# Removes the entries that no run has used for two weeks. Each use renews the time of the lock file.
prune_cache() {
    local lock
    find "$cache" -maxdepth 1 -name '*.lock' -mtime +14 | while read -r lock; do
        flock --nonblock --conflict-exit-code 0 "$lock" rm -rf "${lock%.lock}/.complete" "${lock%.lock}" "$lock"
    done
}

# copy_dependencies FROM TO: copies the compiled libraries between two target directories of Cargo. Quorate's own packages are
# left out: Cargo judges them by the times of their files, so it could take those of another commit for current.
copy_dependencies() {
    local folder
    mkdir -p "$2"
    for folder in debug ${CARGO_BUILD_TARGET:+"$CARGO_BUILD_TARGET/debug"}; do
        [ -d "$1/$folder/build" ] || continue
        mkdir -p "$2/$folder/build"
        find "$1/$folder/build" -mindepth 1 -maxdepth 1 ! -name 'quorate*' \
            -exec cp --archive --target-directory "$2/$folder/build" {} +
    done
}
