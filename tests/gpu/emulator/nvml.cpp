// NVML, as libnvidia-ml.so.1. It reports what the ledger knows, and never initializes CUDA.
// The wheels contain no nvml.h, so the types are declared here, after NVML's reference manual.
// A GPU is healthy unless the files that ../gpu_health.py writes say otherwise.
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <map>
#include <vector>

#include "cuda/ledger.h"
#include "emulator.h"

using namespace emulator;

namespace {

enum Result {
  kSuccess = 0,
  kUninitialized = 1,
  kInvalidArgument = 2,
  kNotSupported = 3,
  kNoPermission = 4,
  kNotFound = 6,
  kInsufficientSize = 7,
  kTimeout = 10,
  kGpuIsLost = 15,
  kResetRequired = 16,
  kVersionMismatch = 25,
  kUnknown = 999,
};

struct Device {
  std::atomic<bool> open;  // it has had a handle since NVML was initialized
};
Device devices[kMaxDevices];  // a handle is the address of one of these

struct MemoryV1 {
  unsigned long long total, free, used;
};
struct MemoryV2 {
  unsigned version;
  unsigned long long total, reserved, free, used;
};
struct ProcessV1 {
  unsigned pid;
  unsigned long long used_bytes;
};
struct ProcessV2 : ProcessV1 {
  unsigned gpu_instance = ~0u, compute_instance = ~0u;  // these values mean "no MIG"
};

struct FieldValue {
  unsigned field, scope;
  long long timestamp, latency_us;
  int type;
  Result result;
  unsigned long long value;  // a union, of which smaller types use the low bytes
};
struct FabricInfoV2 {
  unsigned version;
  unsigned char cluster_uuid[16];
  Result status;
  unsigned clique;
  unsigned char state;
  unsigned health_mask;
};
struct EventData {
  const Device* device;
  unsigned long long type, data;
  unsigned gpu_instance, compute_instance;
};
struct EventSet {
  std::map<const Device*, size_t> next_xid;  // of each registered GPU
};

constexpr unsigned kLinkCountField = 91, kRecoveryActionField = 230;
constexpr int kUnsignedInt = 1, kUncorrected = 1;
constexpr unsigned long long kXidEvent = 8;

std::atomic<int> initializations{0};

int index_of(const Device* device) { return device - devices; }

// The numbers in one of a GPU's control files.
std::vector<long long> controls(const Device* device, const char* name) {
  const char* folder = getenv("EMULATED_GPU_STATE");
  if (!folder) return {};
  std::ifstream file(std::string(folder) + "/health/" + std::to_string(index_of(device)) + "." + name);
  std::vector<long long> numbers;
  for (long long number; file >> number;) numbers.push_back(number);
  return numbers;
}

long long control(const Device* device, const char* name) {
  const auto numbers = controls(device, name);
  return numbers.empty() ? 0 : numbers[0];
}

Result check(const Device* device) {
  if (!initializations) return kUninitialized;
  if (device < devices || device >= devices + installed_devices()) return kInvalidArgument;
  return control(device, "lost") ? kGpuIsLost : kSuccess;
}

// For the queries of a GPU's health, which can also hang or fail on their own.
Result check_health(const Device* device) {
  if (Result error = check(device)) return error;
  while (control(device, "hangs")) usleep(20'000);
  return static_cast<Result>(control(device, "error"));
}

Result write_text(const std::string& text, char* target, unsigned length) {
  if (text.size() >= length) return kInsufficientSize;
  strcpy(target, text.c_str());
  return kSuccess;
}

template <class Memory>
Result describe_memory(const Device* device, Memory* memory) {
  if (Result error = check(device)) return error;
  memory->total = device_capacity();
  memory->used = std::min(ledger::total_bytes(ledger::users(index_of(device))), device_capacity());
  memory->free = memory->total - memory->used;
  return kSuccess;
}

template <class Process>
Result list_processes(const Device* device, unsigned* count, Process* processes) {
  if (Result error = check(device)) return error;
  const auto users = ledger::users(index_of(device));
  const unsigned room = *count;
  *count = users.size();
  if (room < users.size()) return kInsufficientSize;
  for (size_t i = 0; i < users.size(); ++i) {
    processes[i] = {};
    // In a container, older drivers list the host's pids.
    processes[i].pid = users[i].pid + setting("EMULATED_GPU_PID_OFFSET", 0);
    processes[i].used_bytes = users[i].bytes;
  }
  return kSuccess;
}

}  // namespace

// A second name for a function, for callers that were built for another version of NVML.
#define ALIAS(name, function) decltype(function) name __attribute__((alias(#function)))

extern "C" {

Result nvmlInit_v2() {
  ++initializations;
  return kSuccess;
}
ALIAS(nvmlInit, nvmlInit_v2);

Result nvmlInitWithFlags(unsigned) { return nvmlInit_v2(); }

Result nvmlShutdown() {
  if (!initializations) return kUninitialized;
  if (--initializations == 0) {
    for (Device& device : devices) device.open = false;
  }
  return kSuccess;
}

const char* nvmlErrorString(Result result) {
  switch (result) {
    case kSuccess: return "Success";
    case kUninitialized: return "Uninitialized";
    case kInvalidArgument: return "Invalid Argument";
    case kNotSupported: return "Not Supported";
    case kNoPermission: return "Insufficient Permissions";
    case kNotFound: return "Not Found";
    case kInsufficientSize: return "Insufficient Size";
    case kTimeout: return "Timeout";
    case kGpuIsLost: return "GPU is lost";
    case kResetRequired: return "GPU requires reset";
    default: return "Unknown Error";
  }
}

Result nvmlSystemGetDriverVersion(char* text, unsigned length) {
  return initializations ? write_text("580.0.0", text, length)
                         : kUninitialized;  // the first for CUDA 13
}

Result nvmlSystemGetCudaDriverVersion_v2(int* version) {
  *version = CUDART_VERSION;
  return kSuccess;
}
ALIAS(nvmlSystemGetCudaDriverVersion, nvmlSystemGetCudaDriverVersion_v2);

Result nvmlDeviceGetCount_v2(unsigned* count) {
  if (!initializations) return kUninitialized;
  *count = installed_devices();
  return kSuccess;
}
ALIAS(nvmlDeviceGetCount, nvmlDeviceGetCount_v2);

// The driver still counts a lost GPU, but says that it is lost only to those who had opened it.
Result nvmlDeviceGetHandleByIndex_v2(unsigned index, Device** device) {
  *device = index < kMaxDevices ? &devices[index] : nullptr;
  if (Result error = check(*device)) {
    return error == kGpuIsLost && !(*device)->open ? kUnknown : error;
  }
  if (const auto error = control(*device, "handle_error")) return static_cast<Result>(error);
  (*device)->open = true;
  return kSuccess;
}
ALIAS(nvmlDeviceGetHandleByIndex, nvmlDeviceGetHandleByIndex_v2);

Result nvmlDeviceGetHandleByUUID(const char* uuid, Device** device) {
  for (int index = 0; index < installed_devices(); ++index) {
    if (device_uuid(index) == uuid) return nvmlDeviceGetHandleByIndex_v2(index, device);
  }
  return initializations ? kNotFound : kUninitialized;
}

Result nvmlDeviceGetHandleByPciBusId_v2(const char* address, Device** device) {
  unsigned bus;  // cudaGetDeviceProperties gives each GPU its index as its bus
  if (sscanf(address, "%*x:%x:", &bus) != 1) return kInvalidArgument;
  return nvmlDeviceGetHandleByIndex_v2(bus, device);
}

Result nvmlDeviceGetIndex(const Device* device, unsigned* index) {
  if (Result error = check(device)) return error;
  *index = index_of(device);
  return kSuccess;
}

Result nvmlDeviceGetUUID(const Device* device, char* text, unsigned length) {
  if (Result error = check(device)) return error;
  return write_text(device_uuid(index_of(device)), text, length);
}

Result nvmlDeviceGetName(const Device* device, char* text, unsigned length) {
  if (Result error = check(device)) return error;
  return write_text(kDeviceName, text, length);
}

Result nvmlDeviceGetMemoryInfo(const Device* device, MemoryV1* memory) {
  return describe_memory(device, memory);
}

Result nvmlDeviceGetMemoryInfo_v2(const Device* device, MemoryV2* memory) {
  memory->reserved = 0;
  return describe_memory(device, memory);
}

Result nvmlDeviceGetComputeRunningProcesses(const Device* device, unsigned* count,
                                            ProcessV1* processes) {
  return list_processes(device, count, processes);
}

Result nvmlDeviceGetComputeRunningProcesses_v3(const Device* device, unsigned* count,
                                               ProcessV2* processes) {
  return list_processes(device, count, processes);
}
ALIAS(nvmlDeviceGetComputeRunningProcesses_v2, nvmlDeviceGetComputeRunningProcesses_v3);

Result nvmlDeviceGetFieldValues(const Device* device, int count, FieldValue* values) {
  if (Result error = check(device)) return error;
  for (FieldValue* one = values; one < values + count; ++one) {
    const bool links = one->field == kLinkCountField;
    one->result = links || one->field == kRecoveryActionField ? check_health(device) : kNotSupported;
    one->type = kUnsignedInt;
    // The value of a field that has failed is undefined.
    one->value = one->result ? 1
                 : links     ? controls(device, "nvlinks").size()
                             : control(device, "recovery_action");
  }
  return kSuccess;
}

Result nvmlDeviceGetTotalEccErrors(const Device* device, int type, int, unsigned long long* count) {
  if (Result error = check_health(device)) return error;
  *count = control(device, type == kUncorrected ? "ecc_errors" : "corrected_errors");
  return kSuccess;
}

Result nvmlDeviceGetRemappedRows(const Device* device, unsigned* corrected, unsigned* uncorrected,
                                 unsigned* pending, unsigned* failed) {
  if (Result error = check_health(device)) return error;
  *corrected = 0;
  *uncorrected = *pending = control(device, "remap_pending");
  *failed = control(device, "remap_failed");
  return kSuccess;
}

Result nvmlDeviceGetCurrentClocksEventReasons(const Device* device, unsigned long long* reasons) {
  if (Result error = check_health(device)) return error;
  *reasons = control(device, "clock_reasons");
  return kSuccess;
}

Result nvmlDeviceGetNvLinkState(const Device* device, unsigned link, unsigned* active) {
  if (Result error = check_health(device)) return error;
  const auto links = controls(device, "nvlinks");
  if (link >= links.size()) return links.empty() ? kNotSupported : kInvalidArgument;
  *active = links[link];
  return kSuccess;
}

Result nvmlEventSetCreate(EventSet** set) {
  if (!initializations) return kUninitialized;
  *set = new EventSet;
  return kSuccess;
}

Result nvmlEventSetFree(EventSet* set) {
  delete set;
  return kSuccess;
}

// Earlier events are not recorded.
Result nvmlDeviceRegisterEvents(const Device* device, unsigned long long types, EventSet* set) {
  if (Result error = check_health(device)) return error;
  if (types != kXidEvent) return kNotSupported;
  set->next_xid.emplace(device, controls(device, "xids").size());
  return kSuccess;
}

Result nvmlEventSetWait_v2(EventSet* set, EventData* event, unsigned timeout_ms) {
  if (!initializations) return kUninitialized;
  for (unsigned waited_ms = 0;; ++waited_ms) {
    for (auto& [device, next] : set->next_xid) {
      const auto xids = controls(device, "xids");
      if (next >= xids.size()) continue;
      *event = {device, kXidEvent, static_cast<unsigned long long>(xids[next++]), ~0u, ~0u};
      return kSuccess;
    }
    if (waited_ms >= timeout_ms) return kTimeout;
    usleep(1000);
  }
}

// The control is the fabric's state, the first byte of its cluster, and the clique.
Result nvmlDeviceGetGpuFabricInfoV(const Device* device, FabricInfoV2* info) {
  if (Result error = check_health(device)) return error;
  const auto fabric = controls(device, "fabric");
  if (fabric.size() != 3) return kNotSupported;
  if (info->version != (2u << 24 | sizeof(FabricInfoV2))) return kVersionMismatch;
  *info = {info->version, {}, kSuccess, static_cast<unsigned>(fabric[2]), 0, 0};
  info->state = fabric[0];
  info->cluster_uuid[0] = fabric[1];
  return kSuccess;
}

// torch requires these to exist. Emulated NVLinks lead nowhere.
Result nvmlDeviceGetNvLinkRemoteDeviceType() { return kNotSupported; }
Result nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNotSupported; }

}  // extern "C"
