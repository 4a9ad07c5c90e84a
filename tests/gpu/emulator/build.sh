#!/usr/bin/env bash
# Builds the emulator unless these sources have been built, and prints the folder of the result.
# Each version of the sources has its own folder, which appears by one rename. So running jobs keep
# their version, and a failed build changes nothing.
set -euo pipefail
cd "$(dirname "$0")"

environment=${EMULATED_GPU_VENV:-$PWD/../../../.venv-gpu}
packages=$(echo "$environment"/lib/python3*/site-packages)
if [ ! -d "$packages/nvidia/cu13/include" ]; then
    echo "The GPU emulator needs torch for CUDA 13 in $environment, which .ci/run installs." >&2
    exit 1
fi
digest() { cat "$packages/torch/version.py" build.sh "$@" | sha256sum | cut -c1-16; }

result=$PWD/build/$(digest ./*.h ./*.cpp site/*.py)
if [ ! -d "$result" ]; then
    mkdir -p build
    exec 9>build/lock
    flock 9
fi
if [ ! -d "$result" ]; then
    echo "Building the GPU emulator" >&2
    new=$(mktemp -d build/new.XXXXXX)
    trap 'rm -rf "$new"' EXIT
    flags="-std=c++20 -shared -fPIC -w -include utility -I$packages/nvidia/cu13/include -I$packages/triton/backends/nvidia/include"
    g++ $flags -O1 -D__CUDA_FP16_H__ -D__CUDA_BF16_H__ -D__CUDA_FP8_H__ -I"$packages/nvidia/nccl/include" runtime.cpp nccl.cpp -pthread \
        -Wl,-soname,libcuda.so.1 -o "$new/libcuda.so.1"
    g++ $flags -O0 -I"$packages/torch/include" kernels.cpp -L"$packages/torch/lib" -lc10 -lc10_cuda -ltorch_cpu \
        "$new/libcuda.so.1" -o "$new/libkernels.so"
    cp site/*.py "$new"
    chmod 755 "$new"
    mv "$new" "$result"
fi
echo "$result"
