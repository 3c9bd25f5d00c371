#!/usr/bin/env bash
# Set up Windows Python under Wine, and install this clone's wheel into it. `make test-windows` calls this script.
#
# Usage, from the root of a clone: tests/platforms/wine.sh FOLDER
# Afterwards, `FOLDER/run python ...` and `FOLDER/run flowdistill ...` start the Windows programs.
# A second call keeps the dependencies, and only installs the current code.
set -euo pipefail
folder=$(realpath --canonicalize-missing "${1:?usage: $0 FOLDER}")
conda_prefix=$folder/python
# Nothing here reads input, and Windows programs need a valid handle even if the caller has none.
exec < /dev/null

check_tools() {
    if ! command -v wine > /dev/null && [[ $EUID == 0 ]] && command -v apt-get > /dev/null; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get -o DPkg::Lock::Timeout=600 update
        apt-get -o DPkg::Lock::Timeout=600 install --yes --no-install-recommends wine wine64 binutils
    fi
    for tool in wine ld micromamba; do
        if ! command -v $tool > /dev/null; then
            echo "$tool is not installed. CONTRIBUTING.md lists what the Windows tests need." >&2
            exit 1
        fi
    done
}

write_launcher() {
    mkdir -p "$folder"
    cat > "$folder/run" << 'END'
#!/usr/bin/env bash
folder=$(dirname "$(realpath "$0")")
export WINEPREFIX=$folder/prefix
export WINEPATH="Z:$folder/venv/Scripts;Z:$folder/python;Z:$folder/python/Library/bin"
export WINEDEBUG=-all
# Use Microsoft's C and C++ runtimes, as Windows does. With Wine's, an exception in PyTorch 2.15 corrupts the heap.
export WINEDLLOVERRIDES="ucrtbase,vcruntime140,vcruntime140_1,msvcp140,msvcp140_atomic_wait=n,b"
# Turn off everything that would open a window or poll for devices.
WINEDLLOVERRIDES+=";mscoree,mshtml,winedbg.exe,winemenubuilder.exe,winebus.sys,wineusb.sys=d"
# Wine decodes the names of host files with this locale. Windows programs still see the code page cp1252.
export LC_ALL=C.UTF-8
# Thread affinity in PyTorch's OpenMP needs a NUMA function that Wine 8 does not have.
export KMP_AFFINITY=disabled
# Wine 8 reports success for a symbolic link without creating it, which would leave downloaded models empty.
export HF_HUB_DISABLE_SYMLINKS=1
unset PYTHONPATH PYTHONDONTWRITEBYTECODE
# Python fails with WinError 6 under Wine 8 if its output is a regular file, so such output goes through a pipe.
[[ -f /dev/stdout ]] && exec > >(cat)
[[ -f /dev/stderr ]] && exec 2> >(cat >&2)
program=$folder/venv/Scripts/$1.exe
[[ -f $program ]] || program=$1
exec wine "$program" "${@:2}"
END
    chmod +x "$folder/run"
}

install_python() {
    rm -rf "$conda_prefix"
    CONDA_OVERRIDE_WIN=10 micromamba create --quiet --yes --no-pyc --prefix "$conda_prefix" --platform win-64 \
        --override-channels --channel conda-forge python=3.11 ucrt vc14_runtime
    # micromamba puts pure Python packages into lib/, which Wine cannot tell apart from the real Lib/.
    rm -rf "${conda_prefix:?}/lib"

    # Extensions written in Rust import ProcessPrng. Wine 8 only has its older equivalent, RtlGenRandom.
    printf '%s\n' EXPORTS "ProcessPrng = advapi32.SystemFunction036" > "$folder/random.def"
    ld -m i386pep --shared --entry 0 --output "$conda_prefix/bcryptprimitives.dll" "$folder/random.def"

    "$folder/run" winecfg -v win10
    # Users have a virtual environment, whose python.exe starts the real interpreter as a child process.
    "$folder/run" "$conda_prefix/python.exe" -m venv --without-pip "Z:$folder/venv"
}

install_project() {
    python -m uv pip install --quiet --target "$folder/venv/Lib/site-packages" --python-version 3.11 \
        --python-platform x86_64-pc-windows-msvc --constraints constraints.txt --requirements pyproject.toml \
        pip pytest pytest-timeout hypothesis
    rm -rf "$folder/dist"
    python -m uv build --quiet --wheel --out-dir "$folder/dist"
    # The Windows pip is needed to create flowdistill.exe.
    "$folder/run" python -m pip --isolated install --quiet --no-index --no-deps --no-compile --force-reinstall \
        --find-links "Z:$folder/dist" flowdistill
}

check_tools
write_launcher
[[ -f $folder/venv/Scripts/python.exe ]] || install_python
install_project
