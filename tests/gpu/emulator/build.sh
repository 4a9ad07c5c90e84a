#!/usr/bin/env bash
# Builds the emulator unless these sources have been built, and prints the folder of the result.
# Each version of the sources has its own folder, which appears by one rename. So running jobs keep
# their version, and a failed build changes nothing.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")"

if [ "$(uname -m)" != x86_64 ]; then
    echo "The GPU emulator runs only on x86-64, and this machine is $(uname -m)." >&2
    exit 1
fi
environment=${EMULATED_GPU_VENV:-$PWD/../../../.venv-gpu}
packages=$(echo "$environment"/lib/python3*/site-packages)
if [ ! -d "$packages/nvidia/cu13/include" ]; then
    echo "The GPU emulator needs torch for CUDA 13 in $environment, which .ci/run installs." >&2
    exit 1
fi

digest() { cat "$packages/torch/version.py" build.sh "$@" | sha256sum | cut -c1-16; }

# Prints the path of a source's object file, and compiles it unless it exists.
compile() {
    local source=$1 options=(-O1) object
    local headers=(emulator.h)
    case $source in
    kernels.cpp) options+=(-fvisibility-inlines-hidden -isystem "$packages/torch/include") ;;
    nccl/*)
        headers+=(nccl/*.h)
        # The macros keep nccl.h from including CUDA's small float types, which aren't needed.
        options+=(-isystem "$packages/nvidia/nccl/include" -D__CUDA_{FP16,BF16,FP8}_H__)
        ;;
    *) headers+=(cuda/*.h) ;;
    esac
    object=build/$(basename "$source" .cpp)-$(digest "$source" "${headers[@]}").o
    if [ ! -e "$object" ]; then
        g++ -std=c++20 -fPIC -Wall -Wextra "${options[@]}" -I. -isystem "$packages/nvidia/cu13/include" \
            -isystem "$packages/triton/backends/nvidia/include" -c "$source" -o "$draft/object.o"
        mv "$draft/object.o" "$object"
    fi
    echo "$object"
}

build() {
    local source objects=() nvml kernels
    for source in cuda/*.cpp nccl/*.cpp; do
        objects+=("$(compile "$source")")
    done
    nvml=$(compile nvml.cpp)
    kernels=$(compile kernels.cpp)
    # The runtime and NCCL are in the driver's library. Preloading it puts them before the real ones.
    g++ -shared -pthread "${objects[@]}" -Wl,-soname,libcuda.so.1 -o "$draft/libcuda.so.1"
    g++ -shared "$nvml" "$draft/libcuda.so.1" -Wl,-soname,libnvidia-ml.so.1 -o "$draft/libnvidia-ml.so.1"
    g++ -shared "$kernels" "$draft/libcuda.so.1" -L"$packages/torch/lib" \
        -lc10 -lc10_cuda -ltorch_cpu -ltorch_cuda -o "$draft/libkernels.so"
    cp site/*.py "$draft"
}

result=$PWD/build/$(digest ./*.h ./*.cpp cuda/* nccl/* site/*.py)
if [ ! -d "$result" ]; then
    mkdir -p build
    exec 9>build/lock
    flock 9
fi
if [ ! -d "$result" ]; then
    echo "Building the GPU emulator" >&2
    # Other versions go after a week.
    find build -mindepth 1 -maxdepth 1 -mtime +7 ! -name lock ! -name runs -exec rm -rf {} +
    draft=build/draft
    rm -rf "$draft"
    mkdir "$draft"
    build
    mv "$draft" "$result"
fi
echo "$result"
