#!/usr/bin/env bash
# Creates .venv with the packages pinned in requirements.lock and an editable install of primacy.
# Takes the Python that is given as the argument, or else looks for the one in .python-version.
set -euo pipefail
cd "$(dirname "$0")/.."

die() {
    echo "primacy: $*" >&2
    exit 2
}

[ "$(uname -s)" = Linux ] || die "this needs Linux (CLOCK_BOOTTIME, pidfd and PR_SET_PDEATHSIG)."

required=$(cat .python-version)

is_supported() {
    "$1" -c "import sys; sys.exit(sys.version_info < (${required/./, }))" 2>/dev/null
}

has_venv() {
    "$1" -c 'import ensurepip, venv' 2>/dev/null
}

install_packages() {
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
        die "missing: $*. On Debian: sudo apt-get install $*"
    fi
    echo "primacy: installing $* (apt)"
    DEBIAN_FRONTEND=noninteractive apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends -y "$@" >/dev/null
}

python=${1:-}
if [ -n "$python" ]; then
    is_supported "$python" || die "$python is not Python $required or newer."
else
    for candidate in "python$required" python3; do
        is_supported "$candidate" || continue
        python=${python:-$candidate}  # Used if no candidate has the venv module.
        if has_venv "$candidate"; then
            python=$candidate
            break
        fi
    done
fi
[ -n "$python" ] || die "Python $required was not found. Install it, as with \`uv python install $required\`," \
    "or name it with: make PYTHON=/path/to/python3"

if ! has_venv "$python"; then
    version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    install_packages "python$version-venv"
fi

# Recreate an environment that is incomplete, has an older Python, or was copied from another machine.
if ! is_supported .venv/bin/python || ! .venv/bin/python -m pip --version >/dev/null 2>&1; then
    rm -rf .venv
    # Tests run nodes as other users, who may be unable to follow a link in this user's home.
    "$("$python" -c 'import os, sys; print(os.path.realpath(sys.executable))')" -m venv .venv
fi

# uv is faster than pip but ignores pip's mirror settings, so pip remains the fallback.
lines=$(mktemp)
trap 'rm -f "$lines"' EXIT
awk '/^[^ #]/ { is_uv = /^uv==/ } is_uv' requirements.lock >"$lines"
.venv/bin/python -m pip install --quiet --no-deps --require-hashes -r "$lines"
.venv/bin/uv pip install --quiet --compile-bytecode --python .venv/bin/python --require-hashes \
    -r requirements.lock ||
    .venv/bin/python -m pip install --quiet --require-hashes -r requirements.lock
.venv/bin/python -m pip install --quiet --no-deps --no-build-isolation --editable .
