# Shared by tests/upgrade and tests/mutants, which build other sources than those of the checkout.

# The folder of programs below a target directory. With CARGO_BUILD_TARGET, Cargo adds a folder of that name.
debug=${CARGO_BUILD_TARGET:+$CARGO_BUILD_TARGET/}debug

# copy_commit COMMIT DIRECTORY: replaces the directory by the sources of a commit and the compiled dependencies of the
# checkout. The files of Quorate's own packages are left out, since Cargo would write to them.
copy_commit() {
    local folder
    rm -rf "$2"
    mkdir -p "$2"
    git archive "$1" | tar --extract --directory "$2"
    for folder in debug "$debug"; do
        if [ -d "target/$folder/deps" ] && [ ! -d "$2/target/$folder/deps" ]; then
            mkdir -p "$2/target/$folder"
            cp --archive --link "target/$folder"/{build,deps} "$2/target/$folder/"
            cp --archive "target/$folder/.fingerprint" "$2/target/$folder/"
            find "$2/target/$folder" -maxdepth 2 \( -name 'quorate*' -o -name 'libquorate*' -o -name '*.rcgu.o' \) \
                -exec rm -r {} +
        fi
    done
}
