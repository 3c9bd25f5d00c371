#!/usr/bin/env bash
# Create .venv with a supported Python, unless it exists already. The Makefile calls this script.
#
# Usage: envs/create_venv.sh [PYTHON]
# Without an argument, it takes the first supported one of $PYTHON and those on PATH, and otherwise lets uv download one.
set -euo pipefail
requested=${1:-}
# Not every shell expands the tilde in PYTHON=~/python.
requested=${requested/#\~/${HOME:-}}
# These are in order of preference. With 3.14, one dependency of Snakemake has no wheel.
versions=(3.13 3.12 3.11 3.14)
range="3.11 to 3.14"
specifier=">=3.11,<3.15"

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

# Print a version such as 3.13. A free-threaded build, for which several dependencies have no wheels, prints 3.13t.
version_of() {
    "$1" -c 'import sys; print("%d.%d%s" % (sys.version_info[0], sys.version_info[1], sys.abiflags))' 2> /dev/null
}

is_supported() {
    local version
    version=$(version_of "$1") && [[ " ${versions[*]} " == *" $version "* ]]
}

# Debian and Ubuntu ship this module in the separate package python3-venv.
has_ensurepip() {
    "$1" -c 'import ensurepip' 2> /dev/null
}

# Let uv create .venv. If uv is not installed, an unsupported Python can still install it into a temporary folder.
create_with_uv() (
    # Without these limits, a machine that cannot reach the internet would wait for minutes.
    export PIP_RETRIES=1 PIP_DEFAULT_TIMEOUT=5 UV_HTTP_RETRIES=1 UV_HTTP_CONNECT_TIMEOUT=5
    if ! command -v uv > /dev/null; then
        folder=$(mktemp -d)
        trap 'rm -rf "$folder"' EXIT
        PATH=$folder/bin:$PATH
        has_ensurepip python3 && python3 -m venv "$folder"
        python3 -m pip install --quiet --no-user --only-binary :all: --prefix "$folder" uv || exit
    fi
    uv venv --no-project --allow-existing --seed --python "cpython$specifier" .venv
)

# Print the command that installs a supported Python with this machine's package manager, and then calls make again.
remedy() {
    local version=${versions[0]} again="make ${GOALS:-demo}" manager package
    for manager in conda mamba micromamba; do
        if command -v $manager > /dev/null; then
            local prefix="\"\$HOME/python$version\""
            echo "$manager create --yes --prefix $prefix --channel conda-forge python=$version && $again PYTHON=$prefix/bin/python"
            return
        fi
    done
    for package in "${versions[@]/#/python}"; do
        if apt-cache show "$package-venv" 2> /dev/null | grep '^Package:' > /dev/null; then
            echo "sudo apt install $package-venv && $again"
            return
        fi
    done
    if command -v brew > /dev/null; then
        echo "brew install python@$version && $again"
    elif command -v dnf > /dev/null; then
        echo "sudo dnf install python3.12 && $again"
    elif [[ -f /etc/debian_version ]] && is_supported python3; then
        echo "sudo apt update && sudo apt install python3-venv && $again"
    else
        echo "$again PYTHON=/path/to/python$version"
    fi
}

if [[ $requested ]] && ! is_supported "$requested"; then
    fail "PYTHON=$requested is not an installed Python $range. Name another one, or leave out PYTHON to let make find one."
fi

# pip is the last file of a new environment, so an attempt that has failed is repeated.
if [[ -e .venv/bin/pip ]]; then
    if ! is_supported .venv/bin/python; then
        fail "The Python of .venv has been removed, or its version is not $range. Run \`rm -rf .venv\`, and call make again."
    fi
    current=$(version_of .venv/bin/python)
    if [[ $requested && $(version_of "$requested") != "$current" ]]; then
        fail "PYTHON=$requested differs from the Python $current of .venv. To replace it, run \`rm -rf .venv\`, and call make again."
    fi
    exit
fi
# An unfinished environment would keep its links to the Python of the earlier attempt.
rm -f .venv/bin/python*

if [[ $requested ]]; then
    exec "$requested" -m venv .venv
fi
# The shims of pyenv run only its active version, so its other versions are named by their paths.
for candidate in "${PYTHON:-python3}" python3 "${versions[@]/#/python}" python "${PYENV_ROOT:-${HOME:-}/.pyenv}"/versions/*/bin/python; do
    if is_supported "$candidate" && has_ensurepip "$candidate"; then
        echo "Creating .venv with Python $(version_of "$candidate")"
        exec "$candidate" -m venv .venv
    fi
done

echo "There is no Python $range with the module venv on PATH, so uv looks for one or downloads it." >&2
if ! output=$(create_with_uv 2>&1); then
    fail "$(tail -n 3 <<< "$output")" "" \
        "uv could not provide one either. Install Python $range, and call make again:" "" \
        "    $(remedy)" "" \
        "On a cluster, \`module avail python\` may also list a version that you can load."
fi
