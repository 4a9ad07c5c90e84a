// A CUDA runtime without a GPU, to be preloaded under the CUDA build of torch.
// Streams are threads. Device pointers fault when the host touches them. Copies to and from
// page-locked memory are asynchronous, all others block. CUDA is unusable after a fork.
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdarg>
#include <cstdio>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "emulator.h"

using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;

struct Mark {  // a point in a stream
  std::mutex mutex;
  std::condition_variable changed;
  std::atomic<bool> passed{false};
  Clock::time_point when;
};
struct CUstream_st {
  int device = 0;
  std::mutex mutex;
  std::condition_variable changed;
  std::deque<std::function<void()>> queue;
  bool started = false;
};
struct CUevent_st {
  unsigned flags = 0;
  std::shared_ptr<Mark> mark;
};

namespace {
constexpr size_t kSpan = size_t{64} << 30;
constexpr size_t kQueueDepth = 1024;  // a full launch queue blocks the host
struct State {
  std::mutex mutex;
  char* real = nullptr;  // device pointers lie kSpan above
  size_t top = 0, used = 0;
  std::map<char*, size_t> blocks, pinned;
  std::vector<CUstream_st*> streams;
  CUstream_st* defaults[16] = {};
  std::vector<int> visible;
};
State& state = *new State;
std::atomic<bool> initialised{false}, forked{false};
std::atomic<int> sticky{0}, contexts{0};
thread_local int current = 0;
thread_local cudaError_t last = cudaSuccess;

double setting(const char* name, double otherwise) {
  const char* text = getenv(name);
  return text ? atof(text) : otherwise;
}
void pause_for(double seconds) { std::this_thread::sleep_for(std::chrono::duration<double>(seconds)); }
cudaError_t fail(cudaError_t error) { return last = error; }

cudaError_t initialise(const char* caller) {
  if (forked) return cudaErrorInitializationError;
  static std::once_flag once;
  std::call_once(once, [&] {
    state.real = (char*)mmap(nullptr, 2 * kSpan, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    mprotect(state.real, kSpan, PROT_READ | PROT_WRITE);
    if (const char* list = getenv("CUDA_VISIBLE_DEVICES")) {
      for (char* end; isdigit(*list); list = end + (*end == ',')) state.visible.push_back(strtol(list, &end, 10));
    } else {
      for (int i = 0; i < setting("EMULATED_GPU_DEVICES", 4); ++i) state.visible.push_back(i);
    }
    for (size_t i = 0; i < state.visible.size(); ++i) {
      state.streams.push_back(state.defaults[i] = new CUstream_st);
      state.defaults[i]->device = i;
    }
    pthread_atfork(nullptr, nullptr, [] { forked = true; });
    initialised = true;
    emulator::note("driver initialised by %s", caller);
  });
  return state.visible.empty() ? cudaErrorNoDevice : cudaSuccess;
}
cudaError_t with_context(const char* caller) {
  if (auto error = initialise(caller)) return error;
  if (!(contexts.fetch_or(1 << current) & 1 << current)) emulator::note("context on GPU %d by %s", current, caller);
  return (cudaError_t)sticky.load();
}
#define DRIVER if (auto error = initialise(__func__)) return fail(error)
#define HEALTHY DRIVER; if (sticky) return fail((cudaError_t)sticky.load())
#define CONTEXT if (auto error = with_context(__func__)) return fail(error)

CUstream_st* resolve(cudaStream_t stream) { return (size_t)stream <= 2 ? state.defaults[current] : stream; }
void serve(CUstream_st* stream) {
  pthread_setname_np(pthread_self(), "fake-stream");
  for (Lock lock(stream->mutex);;) {
    stream->changed.wait(lock, [&] { return !stream->queue.empty(); });
    auto work = std::move(stream->queue.front());
    lock.unlock();
    if (!sticky) work();
    work = nullptr;
    lock.lock();
    stream->queue.pop_front();
    stream->changed.notify_all();
  }
}
std::shared_ptr<Mark> mark(cudaStream_t stream) {
  auto made = std::make_shared<Mark>();
  emulator::enqueue(stream, [made] {
    Lock lock(made->mutex);
    made->when = Clock::now();
    made->passed = true;
    made->changed.notify_all();
  });
  return made;
}
// A host thread spins by default on a real GPU; here only with EMULATED_GPU_SPIN=1, to spare the cores.
cudaError_t await(Mark& point, bool may_spin) {
  static const bool spin = setting("EMULATED_GPU_SPIN", 0);
  while (!point.passed && !sticky) {
    if (spin && may_spin) { sched_yield(); continue; }
    Lock lock(point.mutex);
    point.changed.wait_for(lock, std::chrono::milliseconds(50), [&] { return point.passed.load(); });
  }
  return sticky ? fail((cudaError_t)sticky.load()) : cudaSuccess;
}
bool on_device(const void* p) { return state.real && p >= state.real + kSpan && p < state.real + 2 * kSpan; }
bool is_pinned(const void* p) {
  Lock lock(state.mutex);
  auto above = state.pinned.upper_bound((char*)p);
  return above != state.pinned.begin() && (--above, (char*)p < above->first + above->second);
}
}  // namespace

namespace emulator {
void enqueue(cudaStream_t handle, std::function<void()> work) {
  auto* stream = resolve(handle);
  Lock lock(stream->mutex);
  if (!std::exchange(stream->started, true)) std::thread(serve, stream).detach();
  stream->changed.wait(lock, [&] { return stream->queue.size() < kQueueDepth; });
  stream->queue.push_back(std::move(work));
  stream->changed.notify_all();
}
char* host(const void* pointer) { return (char*)pointer - (on_device(pointer) ? kSpan : 0); }
void poison(cudaError_t error) { sticky = error; }
int physical_device() { return state.visible[current]; }
void note(const char* format, ...) {
  if (!getenv("EMULATED_GPU_LOG")) return;
  char text[400];
  va_list values;
  va_start(values, format);
  vsnprintf(text, sizeof text, format, values);
  va_end(values);
  const char* rank = getenv("RANK");
  dprintf(2, "emulated GPU: rank %s pid %d%s: %s\n", rank ? rank : "-", getpid(), gettid() == getpid() ? "" : " (side thread)", text);
}
}  // namespace emulator

extern "C" {
// ---- controls for tests
void emulator_busy(cudaStream_t stream, double seconds) { emulator::enqueue(stream, [=] { pause_for(seconds); }); }
void emulator_fault(cudaStream_t stream) { emulator::enqueue(stream, [] { sticky = cudaErrorIllegalAddress; }); }
int emulator_contexts() { return contexts; }
int emulator_initialised() { return initialised; }

// ---- the driver, as far as torch and ftrain ask it
int cuInit(unsigned) { return initialise(__func__); }
int cuDeviceGetCount(int* count) { return *count = state.visible.size(), initialised && !forked ? 0 : 3; }
int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) { return *flags = 0, *active = contexts >> device & 1, 0; }
int cuCtxGetCurrent(void** context) { return *context = contexts >> current & 1 ? &state : nullptr, 0; }

// ---- devices and errors
cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaGetLastError() { auto error = std::exchange(last, cudaSuccess); return sticky ? (cudaError_t)sticky.load() : error; }
cudaError_t cudaPeekAtLastError() { return sticky ? (cudaError_t)sticky.load() : last; }
cudaError_t cudaGetDeviceCount(int* count) { *count = 0; DRIVER; return *count = state.visible.size(), cudaSuccess; }
cudaError_t cudaGetDevice(int* device) { DRIVER; return *device = current, cudaSuccess; }
cudaError_t cudaSetDevice(int device) {
  DRIVER;
  if (device < 0 || device >= (int)state.visible.size()) return fail(cudaErrorInvalidDevice);
  current = device;
  with_context(__func__);  // since CUDA 12
  return cudaSuccess;
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* p, int device) {
  DRIVER;
  memset(p, 0, sizeof *p);
  strcpy(p->name, "Emulated GPU");
  p->major = 9, p->multiProcessorCount = 132, p->warpSize = 32, p->maxThreadsPerBlock = 1024;
  p->maxThreadsPerMultiProcessor = 2048, p->totalGlobalMem = setting("EMULATED_GPU_BYTES", 4e9), p->pciBusID = device;
  return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) { DRIVER; return *value = 0, cudaSuccess; }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = 0, cudaSuccess; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) { return *least = 0, *greatest = -3, cudaSuccess; }
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return fail(cudaErrorNotSupported); }
cudaError_t __cudaLaunchKernel(cudaKernel_t, dim3, dim3, void**, size_t, cudaStream_t) { return fail(cudaErrorNotSupported); }

// ---- streams and events
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  CONTEXT;
  Lock lock(state.mutex);
  state.streams.push_back(*stream = new CUstream_st);
  return (*stream)->device = current, cudaSuccess;
}
cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) { return cudaStreamCreateWithPriority(stream, flags, 0); }
cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return *priority = 0, cudaSuccess; }
cudaError_t cudaStreamSynchronize(cudaStream_t stream) { CONTEXT; return await(*mark(stream), true); }
cudaError_t cudaStreamQuery(cudaStream_t handle) {
  CONTEXT;
  Lock lock(resolve(handle)->mutex);
  return resolve(handle)->queue.empty() ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaDeviceSynchronize() {
  CONTEXT;
  Lock lock(state.mutex);
  auto streams = state.streams;
  lock.unlock();
  for (auto* stream : streams)
    if (stream->device == current && stream->started)
      if (auto error = await(*mark(stream), true)) return error;
  return cudaSuccess;
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) { CONTEXT; return *status = cudaStreamCaptureStatusNone, cudaSuccess; }
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) { return cudaStreamIsCapturing(stream, status); }
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) { CONTEXT; return *event = new CUevent_st{flags, nullptr}, cudaSuccess; }
cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { return delete event, cudaSuccess; }
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) { CONTEXT; return std::atomic_store(&event->mark, mark(stream)), cudaSuccess; }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) { return cudaEventRecord(event, stream); }
cudaError_t cudaEventQuery(cudaEvent_t event) {
  HEALTHY;
  auto point = std::atomic_load(&event->mark);
  return !point || point->passed ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  HEALTHY;
  auto point = std::atomic_load(&event->mark);
  return point ? await(*point, !(event->flags & cudaEventBlockingSync)) : cudaSuccess;
}
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  CONTEXT;
  if (!start->mark || !end->mark) return fail(cudaErrorInvalidResourceHandle);
  if (!start->mark->passed || !end->mark->passed) return fail(cudaErrorNotReady);
  return *ms = std::chrono::duration<float, std::milli>(end->mark->when - start->mark->when).count(), cudaSuccess;
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  CONTEXT;
  if (auto point = std::atomic_load(&event->mark)) emulator::enqueue(stream, [point] { await(*point, false); });
  return cudaSuccess;
}

// ---- memory
cudaError_t cudaMalloc(void** pointer, size_t bytes) {
  CONTEXT;
  Lock lock(state.mutex);
  bytes = (bytes + 4095) / 4096 * 4096;
  if (state.used + bytes > setting("EMULATED_GPU_BYTES", 4e9) || state.top + bytes > kSpan) return fail(cudaErrorMemoryAllocation);
  *pointer = state.real + kSpan + state.top;
  state.blocks[(char*)*pointer] = bytes, state.top += bytes, state.used += bytes;
  return cudaSuccess;
}
cudaError_t cudaFree(void* pointer) {
  if (auto error = cudaDeviceSynchronize()) return error;
  Lock lock(state.mutex);
  if (auto block = state.blocks.extract((char*)pointer)) madvise(emulator::host(pointer), block.mapped(), MADV_DONTNEED), state.used -= block.mapped();
  return cudaSuccess;
}
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { CONTEXT; return *total = setting("EMULATED_GPU_BYTES", 4e9), *free = *total - state.used, cudaSuccess; }
cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  CONTEXT;
  if (is_pinned(pointer)) return fail(cudaErrorHostMemoryAlreadyRegistered);
  emulator::note("%zu bytes page-locked from GPU %d", bytes, current);
  pause_for(bytes / setting("EMULATED_GPU_PIN_BYTES_PER_S", 1e12));
  Lock lock(state.mutex);
  return state.pinned[(char*)pointer] = bytes, cudaSuccess;
}
cudaError_t cudaHostUnregister(void* pointer) {
  CONTEXT;
  Lock lock(state.mutex);
  return state.pinned.erase((char*)pointer) ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}
cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) {
  CONTEXT;
  Lock lock(state.mutex);
  return state.pinned[(char*)(*pointer = aligned_alloc(4096, (bytes + 4095) / 4096 * 4096))] = bytes, cudaSuccess;
}
cudaError_t cudaFreeHost(void* pointer) { cudaDeviceSynchronize(), cudaHostUnregister(pointer), free(pointer); return cudaSuccess; }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* found, const void* pointer) {
  DRIVER;
  memset(found, 0, sizeof *found);
  found->device = current;
  found->type = on_device(pointer) ? cudaMemoryTypeDevice : is_pinned(pointer) ? cudaMemoryTypeHost : cudaMemoryTypeUnregistered;
  return cudaSuccess;
}
cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  CONTEXT;
  return emulator::enqueue(stream, [=] { memset(emulator::host(target), value, bytes); }), cudaSuccess;
}
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind, cudaStream_t stream) {
  CONTEXT;
  static const double rate = setting("EMULATED_GPU_COPY_BYTES_PER_S", 1e12);
  const bool reads_device = on_device(source), writes_device = on_device(target);
  std::shared_ptr<std::string> staged;
  if (!reads_device && !is_pinned(source)) staged = std::make_shared<std::string>((const char*)source, bytes);
  emulator::enqueue(stream, [=] {
    if (reads_device != writes_device && bytes / rate > 1e-5) pause_for(bytes / rate);
    memmove(emulator::host(target), staged ? staged->data() : emulator::host(source), bytes);
  });
  return writes_device || is_pinned(target) ? cudaSuccess : cudaStreamSynchronize(stream);
}
cudaError_t cudaMemcpy(void* target, const void* source, size_t bytes, cudaMemcpyKind kind) {
  auto error = cudaMemcpyAsync(target, source, bytes, kind, nullptr);
  return error ? error : cudaStreamSynchronize(nullptr);
}
}
