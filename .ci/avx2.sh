# Restrict the numerical libraries to AVX2: `source .ci/avx2.sh`. Most laptops have no AVX-512, and other instructions
# mean other kernels, with their own bugs and rounding. A plain `make test` uses all that the CPU has.
if grep -qsw avx2 /proc/cpuinfo; then
    export ONEDNN_MAX_CPU_ISA=AVX2
    export MKL_ENABLE_INSTRUCTIONS=AVX2
    export ATEN_CPU_CAPABILITY=avx2
    export OPENBLAS_CORETYPE=Haswell
    export OPENCV_IPP=avx2
    # Without features of its own, Numba would add the host's to those of the named CPU.
    export NUMBA_CPU_NAME=haswell NUMBA_CPU_FEATURES=+avx2
fi
# These two warn about features that the CPU does not have.
if grep -qsw avx512f /proc/cpuinfo; then
    export NPY_DISABLE_CPU_FEATURES="X86_V4 AVX512_ICL AVX512_SPR"
    export OPENCV_CPU_DISABLE=AVX512-SKX
fi
