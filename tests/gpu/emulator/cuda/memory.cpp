// Device memory, pinned host memory and copies.
//
// Device memory is one large mapping. Device pointers point into a second, inaccessible mapping
// behind it, so host code that dereferences one gets a segmentation fault.
#include <sys/mman.h>

#include <cstdlib>
#include <cstring>
#include <thread>

#include "ledger.h"
#include "runtime.h"

namespace emulator {
namespace {

constexpr size_t kAddressSpace = size_t{64} << 30;  // addresses are not reused
constexpr size_t kPage = 4096;

struct Allocation {
  size_t bytes;
  int device;
  int physical_device;
};

struct Memory {
  std::mutex mutex;
  size_t next_offset = 0;
  std::map<const char*, Allocation> allocations;
  std::map<const char*, size_t> pinned;  // the size of each range
};
Memory& memory = *new Memory;
std::atomic<char*> device_base{nullptr};

size_t whole_pages(size_t bytes) { return (bytes + kPage - 1) / kPage * kPage; }

// The caller holds memory.mutex.
bool reserve_address_space() {
  if (device_base) return true;
  void* start = mmap(nullptr, 2 * kAddressSpace, PROT_NONE,
                     MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (start == MAP_FAILED || mprotect(start, kAddressSpace, PROT_READ | PROT_WRITE)) return false;
  device_base = static_cast<char*>(start) + kAddressSpace;
  return true;
}

bool is_on_device(const void* pointer) {
  const char* base = device_base;
  return base && pointer >= base && pointer < base + kAddressSpace;
}

// How far it is from here to the end of the pinned range. Zero for pageable memory.
size_t pinned_bytes_from(const void* pointer) {
  const auto* address = static_cast<const char*>(pointer);
  std::lock_guard lock(memory.mutex);
  const auto after = memory.pinned.upper_bound(address);
  if (after == memory.pinned.begin()) return 0;
  const auto [start, bytes] = *std::prev(after);
  return address < start + bytes ? start + bytes - address : 0;
}

// Returns false if the range overlaps one that is pinned already.
bool add_pinned_range(const void* pointer, size_t bytes) {
  const auto* start = static_cast<const char*>(pointer);
  std::lock_guard lock(memory.mutex);
  if (const auto after = memory.pinned.lower_bound(start + bytes); after != memory.pinned.begin()) {
    const auto [other, other_bytes] = *std::prev(after);
    if (other + other_bytes > start) return false;
  }
  memory.pinned[start] = bytes;
  return true;
}

}  // namespace

char* host_address(const void* pointer) {
  return const_cast<char*>(static_cast<const char*>(pointer)) -
         (is_on_device(pointer) ? kAddressSpace : 0);
}

}  // namespace emulator

using namespace emulator;

// ---- Device memory

cudaError_t cudaMalloc(void** pointer, size_t bytes) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  *pointer = nullptr;
  if (bytes == 0) return cudaSuccess;
  bytes = whole_pages(bytes);
  std::lock_guard lock(memory.mutex);
  if (!reserve_address_space() || bytes > kAddressSpace - memory.next_offset ||
      !ledger::allocate(physical_device(), bytes)) {
    return fail(cudaErrorMemoryAllocation);
  }
  char* start = device_base + memory.next_offset;
  memory.next_offset += bytes;
  memory.allocations[start] = {bytes, current_device(), physical_device()};
  *pointer = start;
  return cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
  RETURN_IF_ERROR(require_context(__func__));
  if (!pointer) return cudaSuccess;
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  RETURN_IF_ERROR(synchronize_device());
  std::lock_guard lock(memory.mutex);
  const auto entry = memory.allocations.extract(static_cast<char*>(pointer));
  if (!entry) return fail(cudaErrorInvalidValue);
  madvise(host_address(pointer), entry.mapped().bytes, MADV_DONTNEED);
  ledger::release(entry.mapped().physical_device, entry.mapped().bytes);
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  RETURN_IF_ERROR(require_context(__func__));
  *total_bytes = device_capacity();
  *free_bytes = ledger::free_bytes(physical_device());
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  RETURN_IF_ERROR(require_driver(__func__));
  *attributes = {};
  attributes->device = current_device();
  if (is_on_device(pointer)) {
    std::lock_guard lock(memory.mutex);
    const auto after = memory.allocations.upper_bound(static_cast<const char*>(pointer));
    if (after != memory.allocations.begin()) attributes->device = std::prev(after)->second.device;
    attributes->type = cudaMemoryTypeDevice;
  } else {
    attributes->type = pinned_bytes_from(pointer) ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
  }
  return cudaSuccess;
}

// ---- Pinned host memory

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  if (!pointer || bytes == 0) return fail(cudaErrorInvalidValue);
  if (bytes > setting("EMULATED_GPU_PIN_LIMIT_BYTES", bytes))
    return fail(cudaErrorMemoryAllocation);
  log("%zu bytes pinned from GPU %d", bytes, current_device());
  if (const double rate = setting("EMULATED_GPU_PIN_BYTES_PER_S", 0)) {
    std::this_thread::sleep_for(Seconds(bytes / rate));
  }
  return add_pinned_range(pointer, bytes) ? cudaSuccess
                                          : fail(cudaErrorHostMemoryAlreadyRegistered);
}

cudaError_t cudaHostUnregister(void* pointer) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  std::lock_guard lock(memory.mutex);
  return memory.pinned.erase(static_cast<char*>(pointer)) ? cudaSuccess
                                                          : fail(cudaErrorHostMemoryNotRegistered);
}

cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  *pointer = nullptr;
  if (bytes == 0) return cudaSuccess;
  *pointer = aligned_alloc(kPage, whole_pages(bytes));
  if (!*pointer) return fail(cudaErrorMemoryAllocation);
  std::lock_guard lock(memory.mutex);
  memory.pinned[static_cast<char*>(*pointer)] = bytes;
  return cudaSuccess;
}

cudaError_t cudaFreeHost(void* pointer) {
  if (!pointer) return cudaSuccess;
  RETURN_IF_ERROR(cudaHostUnregister(pointer));
  RETURN_IF_ERROR(synchronize_device());
  free(pointer);
  return cudaSuccess;
}

// ---- Copies

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  RETURN_IF_ERROR(require_context(__func__));
  return launch(stream, [=] { memset(host_address(target), value, bytes); });
}

cudaError_t cudaMemset(void* target, int value, size_t bytes) {
  return cudaMemsetAsync(target, value, bytes, nullptr);
}

// Pinned memory is read and written when the stream gets to the copy. A pageable source is read at
// once, and a pageable target blocks the caller until the copy is done.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  RETURN_IF_ERROR(require_context(__func__));
  if (bytes == 0) return cudaSuccess;
  const size_t pinned_source = pinned_bytes_from(source);
  const size_t pinned_target = pinned_bytes_from(target);
  if ((pinned_source && pinned_source < bytes) || (pinned_target && pinned_target < bytes)) {
    return fail(
        cudaErrorInvalidValue);  // a copy must not leave the pinned range in which it starts
  }
  std::shared_ptr<std::string> staged;
  if (!is_on_device(source) && !pinned_source) {
    staged = std::make_shared<std::string>(static_cast<const char*>(source), bytes);
  }
  const bool crosses_link = is_on_device(source) != is_on_device(target);
  const double rate = crosses_link ? setting("EMULATED_GPU_COPY_BYTES_PER_S", 0) : 0;
  const Work copy = [=] {
    if (rate) std::this_thread::sleep_for(Seconds(bytes / rate));
    memmove(host_address(target), staged ? staged->data() : host_address(source), bytes);
  };
  RETURN_IF_ERROR(crosses_link ? launch_copy(stream, is_on_device(source), copy)
                               : launch(stream, copy));
  return is_on_device(target) || pinned_target ? cudaSuccess : cudaStreamSynchronize(stream);
}

cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  RETURN_IF_ERROR(cudaMemcpyAsync(target, source, bytes, kind, nullptr));
  return cudaStreamSynchronize(nullptr);
}
