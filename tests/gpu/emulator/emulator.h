// What the three parts of the emulated GPU share.
#pragma once
#include <cuda_runtime_api.h>
#include <functional>

namespace emulator {
void enqueue(cudaStream_t stream, std::function<void()> work);  // runs in the stream's thread
char* host(const void* pointer);  // where the bytes behind a device pointer really are
void poison(cudaError_t error);   // a sticky error, as after an illegal access
int physical_device();            // the calling thread's, after CUDA_VISIBLE_DEVICES
void note(const char* format, ...);
}  // namespace emulator
