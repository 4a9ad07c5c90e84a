// Driver initialization, devices, contexts and errors.
#include <cuda.h>
#include <dlfcn.h>
#include <pthread.h>

#include <cstring>
#include <sstream>
#include <utility>

#include "ledger.h"
#include "runtime.h"

namespace emulator {
namespace {

std::vector<int>& visible = *new std::vector<int>;  // the physical index of each visible GPU
std::atomic<bool> initialized{false};
std::atomic<bool> forked{false};
std::atomic<bool> has_context[kMaxDevices];
std::atomic<cudaError_t> sticky{cudaSuccess};
thread_local int thread_device = 0;
thread_local cudaError_t last_error = cudaSuccess;

// The GPU that an entry of CUDA_VISIBLE_DEVICES names by index or UUID, or -1.
int find_device(const std::string& entry) {
  for (int device = 0; device < installed_devices(); ++device) {
    if (entry == std::to_string(device)) return device;
    if (entry.starts_with("GPU-") && device_uuid(device).starts_with(entry)) return device;
  }
  return -1;
}

void initialize(const char* caller) {
  if (const char* list = getenv("CUDA_VISIBLE_DEVICES")) {
    std::istringstream entries(list);
    for (std::string entry; std::getline(entries, entry, ',') && find_device(entry) >= 0;) {
      if (visible.size() < kMaxDevices) visible.push_back(find_device(entry));
    }
  } else {
    for (int device = 0; device < installed_devices(); ++device) visible.push_back(device);
  }
  pthread_atfork(nullptr, nullptr, [] { forked = true; });
  initialized = true;
  log("driver initialized by %s", caller);
}

cudaError_t require_device(const char* caller, int device) {
  RETURN_IF_ERROR(require_driver(caller));
  return device >= 0 && device < std::ssize(visible) ? cudaSuccess : fail(cudaErrorInvalidDevice);
}

void create_context(const char* caller) {
  if (has_context[thread_device].exchange(true)) return;
  ledger::add_context(physical_device());
  log("context on GPU %d by %s", thread_device, caller);
}

CUresult unsupported_driver_function() { return CUDA_ERROR_NOT_SUPPORTED; }

}  // namespace

cudaError_t fail(cudaError_t error) { return last_error = error; }
cudaError_t sticky_error() { return sticky; }
void set_sticky_error(cudaError_t error) { sticky = error; }
int current_device() { return thread_device; }
int physical_device() { return visible[thread_device]; }

cudaError_t require_driver(const char* caller) {
  if (forked) return fail(cudaErrorInitializationError);
  static std::once_flag once;
  std::call_once(once, initialize, caller);
  return visible.empty() ? fail(cudaErrorNoDevice) : cudaSuccess;
}

cudaError_t require_health(const char* caller) {
  RETURN_IF_ERROR(require_driver(caller));
  return sticky ? fail(sticky) : cudaSuccess;
}

cudaError_t require_context(const char* caller) {
  RETURN_IF_ERROR(require_health(caller));
  create_context(caller);
  return cudaSuccess;
}

}  // namespace emulator

using namespace emulator;

// ---- The driver API, as far as torch and ftrain call it. Its error codes equal the runtime's.

CUresult cuInit(unsigned) { return static_cast<CUresult>(require_driver(__func__)); }

CUresult cuDeviceGetCount(int* count) {
  if (!initialized || forked) return CUDA_ERROR_NOT_INITIALIZED;
  *count = visible.size();
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* device, int index) {
  if (!initialized || forked) return CUDA_ERROR_NOT_INITIALIZED;
  *device = index;
  return index >= 0 && index < std::ssize(visible) ? CUDA_SUCCESS : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  if (device < 0 || device >= kMaxDevices) return CUDA_ERROR_INVALID_DEVICE;
  *flags = 0;
  *active = has_context[device];
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  auto& flag = has_context[thread_device];
  *context = flag ? reinterpret_cast<CUcontext>(&flag) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = error == CUDA_ERROR_NOT_SUPPORTED ? "not supported by the GPU emulator" : "driver error";
  return CUDA_SUCCESS;
}

// torch looks up a list of driver functions before it uses any, for example to describe an
// out-of-memory error. So those that are missing here fail only when they are called.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  *function = dlsym(RTLD_DEFAULT, name);
  const bool is_optional = std::string_view(name).starts_with("cuLogs");
  if (!*function && !is_optional) *function = reinterpret_cast<void*>(unsupported_driver_function);
  if (status)
    *status = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

// ---- The runtime API

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaPeekAtLastError() { return sticky ? sticky.load() : last_error; }

cudaError_t cudaGetLastError() {
  const cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  RETURN_IF_ERROR(require_driver(__func__));
  *count = visible.size();
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  RETURN_IF_ERROR(require_driver(__func__));
  *device = thread_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  RETURN_IF_ERROR(require_device(__func__, device));
  thread_device = device;
  create_context(__func__);  // as it does since CUDA 12
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  RETURN_IF_ERROR(require_device(__func__, device));
  *properties = {};
  strcpy(properties->name, kDeviceName);
  properties->totalGlobalMem = device_capacity();
  properties->pciBusID = visible[device];
  // The rest is that of an H100.
  properties->major = 9;
  properties->multiProcessorCount = 132;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;

  std::string digits = device_uuid(visible[device]).substr(strlen("GPU-"));
  std::erase(digits, '-');
  for (size_t i = 0; i < sizeof properties->uuid.bytes; ++i) {
    properties->uuid.bytes[i] = std::stoi(digits.substr(2 * i, 2), nullptr, 16);
  }
  return cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int length, int device) {
  RETURN_IF_ERROR(require_device(__func__, device));
  snprintf(text, length, "0000:%02X:00.0", visible[device]);
  return cudaSuccess;
}

// An emulated GPU has none of the optional features.
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int device) {
  *value = 0;
  return require_device(__func__, device);
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int device, int) {
  *can_access = 0;
  return require_device(__func__, device);
}

// Device code can't run here. These are reached only by operators that kernels.cpp didn't replace.
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) {
  return fail(cudaErrorNotSupported);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void*, void**) {
  return fail(cudaErrorNotSupported);
}

extern "C" cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3, dim3, void**, size_t, cudaStream_t) {
  return fail(cudaErrorNotSupported);
}
