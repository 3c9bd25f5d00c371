#!/usr/bin/env bash
# Compare the motion encoder and TV-L1 on an emulated ARM CPU with this machine's results.
#
# Usage, from the root of a clone with .venv activated: tests/platforms/arm.sh FOLDER
# It needs micromamba, and Debian's packages qemu-user and libc6-arm64-cross.
set -euo pipefail
folder=$(realpath --canonicalize-missing "${1:?usage: $0 FOLDER}")
conda_prefix=$folder/python
sysroot=$folder/sysroot

[[ -d $conda_prefix ]] || micromamba create --quiet --yes --no-pyc --prefix "$conda_prefix" \
    --platform linux-aarch64 --override-channels --channel conda-forge python=3.11

# Later versions of torch link to several gigabytes of CUDA libraries on ARM too.
printf '%s\n' torch==2.10.0 torchvision==0.25.0 > "$folder/overrides.txt"
grep -v '^torch' constraints.txt > "$folder/constraints.txt"
python -m uv pip install --quiet --target "$conda_prefix/lib/python3.11/site-packages" --python-version 3.11 \
    --python-platform aarch64-manylinux_2_28 --requirements pyproject.toml \
    --constraints "$folder/constraints.txt" --overrides "$folder/overrides.txt"

# Libraries choose their kernels from /proc/cpuinfo, which has to describe the emulated CPU instead of the host's.
mkdir -p "$sysroot/proc"
ln -sfn /usr/aarch64-linux-gnu/lib "$sysroot/lib"
for ((core = 0; core < $(nproc --all); core++)); do
    printf '%s\n' "processor : $core" "Features : fp asimd" "CPU implementer : 0x41" "CPU architecture: 8" \
        "CPU variant : 0x4" "CPU part : 0xd0c" "CPU revision : 1" ""
done > "$sysroot/proc/cpuinfo"

python tests/platforms/compare_kernels.py record "$folder/reference.npz"
PYTHONPATH=$PWD NUMBA_CACHE_DIR=$folder/numba qemu-aarch64 -cpu neoverse-n1 -L "$sysroot" \
    "$conda_prefix/bin/python3.11" tests/platforms/compare_kernels.py compare "$folder/reference.npz"
