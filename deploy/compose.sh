# To be sourced. Defines `compose`, which runs docker compose or docker-compose with deploy/compose.yaml. The
# file in QUORATE_COMPOSE_EXTRA, if set, overrides parts of it.
files=(--file deploy/compose.yaml ${QUORATE_COMPOSE_EXTRA:+--file "$QUORATE_COMPOSE_EXTRA"})
if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "${files[@]}" "$@"; }
elif command -v docker-compose >/dev/null; then
    compose() { docker-compose "${files[@]}" "$@"; }
else
    echo "neither docker compose nor docker-compose is installed" >&2
    exit 1
fi
export QUORATE_DOCKERFILE=deploy/Dockerfile.scratch
# The defaults of deploy/compose.yaml, for deploy/build.
export QUORATE_PROFILE=${QUORATE_PROFILE:-trial} QUORATE_TAG=${QUORATE_TAG:-trial}
