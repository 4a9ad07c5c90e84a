// What the emulated CUDA runtime offers to the emulated NCCL, NVML and kernels.
#pragma once
#include <cuda_runtime_api.h>

#include <functional>
#include <memory>
#include <string>

namespace emulator {

constexpr int kMaxDevices = 16;

// ---- settings.cpp

// The value of a numeric environment variable.
double setting(const char* name, double otherwise);
// Prints a line if EMULATED_GPU_LOG is set.
void log(const char* format, ...) __attribute__((format(printf, 1, 2)));
// The machine's GPUs, regardless of CUDA_VISIBLE_DEVICES.
int installed_devices();
size_t device_capacity();
std::string device_uuid(int physical_device);
constexpr char kDeviceName[] = "Emulated GPU";

// ---- devices.cpp

// The calling thread's GPU, as an index among the installed ones.
int physical_device();
// Makes every later CUDA call of this process fail, as after an illegal memory access.
void set_sticky_error(cudaError_t error);

// ---- streams.cpp

// A kernel or a copy. A graph runs it once for each replay.
using Work = std::function<void()>;
// A position in a stream.
struct Mark;

// Runs the work in the stream's thread, or adds it to the graph that the stream is capturing.
cudaError_t launch(cudaStream_t stream, Work work);
// Like launch(), but the work also waits for `previous`, and `previous` becomes its end.
cudaError_t launch_after(std::shared_ptr<Mark>& previous, cudaStream_t stream, Work work);
// These three block the calling thread for the emulator's own needs, and count as no synchronization.
cudaError_t wait_for(Mark& mark);
cudaError_t drain(cudaStream_t stream);
cudaError_t drain_device(int device);

// ---- memory.cpp

// Where the bytes behind a device pointer really are. Other pointers are returned unchanged.
char* host_address(const void* pointer);

}  // namespace emulator
