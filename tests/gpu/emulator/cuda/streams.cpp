// Streams and events. A stream is a queue with a thread that works through it.
#include <cuda.h>
#include <pthread.h>

#include <algorithm>
#include <thread>
#include <utility>

#include "runtime.h"

namespace emulator {
namespace {

constexpr size_t kQueueDepth = 1024;  // a full launch queue blocks the host
constexpr auto kStickyErrorPoll = std::chrono::milliseconds(50);

struct Streams {
  std::mutex mutex;
  std::vector<cudaStream_t> all;
  cudaStream_t defaults[kMaxDevices] = {};
  CopyEngine to_host[kMaxDevices], from_host[kMaxDevices];
};
Streams& streams = *new Streams;

// The caller holds streams.mutex.
cudaStream_t create_stream() {
  auto* stream = new CUstream_st;
  stream->device = current_device();
  stream->number = streams.all.size();
  streams.all.push_back(stream);
  return stream;
}

// An event does not make a stream give up its copy engine, nor does a wait for one that has passed.
bool keeps_engine(const QueueEntry& next, const CopyEngine* engine) {
  if (next.kind == QueueEntry::kWork) return next.engine == engine && next.delay == Seconds(0);
  return next.kind == QueueEntry::kMark || next.awaited->passed;
}

void serve(cudaStream_t stream) {
  pthread_setname_np(pthread_self(), "emulated-stream");
  Clock::time_point last_wait_ended;
  CopyEngine* engine = nullptr;  // the one that this stream has
  std::unique_lock lock(stream->mutex);
  while (true) {
    if (engine && (stream->queue.empty() || !keeps_engine(stream->queue.front(), engine))) {
      std::exchange(engine, nullptr)->release();
    }
    stream->changed.wait(lock, [&] { return !stream->queue.empty(); });
    QueueEntry entry = std::move(stream->queue.front());
    lock.unlock();
    // A delay counts from when the work could have started, so a long queue doesn't add them up.
    if (entry.delay > Seconds(0)) {
      std::this_thread::sleep_until(std::max(entry.launched_at, last_wait_ended) + entry.delay);
    }
    if (entry.engine && !engine) (engine = entry.engine)->acquire();
    // A mark passes under the lock, so that whoever waited for it finds the stream idle.
    if (entry.kind == QueueEntry::kMark) lock.lock();
    if (!sticky_error()) entry.run();
    if (entry.kind == QueueEntry::kWait) last_wait_ended = Clock::now();
    entry.run = nullptr;
    if (!lock) lock.lock();
    stream->queue.pop_front();
    stream->changed.notify_all();
  }
}

void enqueue(cudaStream_t stream, QueueEntry entry) {
  std::unique_lock lock(stream->mutex);
  if (!std::exchange(stream->has_thread, true)) std::thread(serve, stream).detach();
  stream->changed.wait(lock, [&] { return stream->queue.size() < kQueueDepth; });
  if (entry.kind == QueueEntry::kMark) ++stream->marks;
  entry.launched_at = Clock::now();
  entry.delay = entry.kind == QueueEntry::kWork ? launch_delay(*stream) : Seconds(0);
  stream->queue.push_back(std::move(entry));
  stream->changed.notify_all();
}

bool is_idle(cudaStream_t stream) {
  std::lock_guard lock(stream->mutex);
  return stream->queue.empty();
}

cudaError_t launch_on(CopyEngine* engine, cudaStream_t stream, Work work) {
  RETURN_IF_ERROR(require_health("launch"));
  if (is_capturing(stream)) return capture_work(stream, std::move(work));
  enqueue(stream, {.kind = QueueEntry::kWork, .run = std::move(work), .engine = engine});
  return cudaSuccess;
}

}  // namespace

void CopyEngine::acquire() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this, ticket = tickets_++] { return served_ == ticket; });
}

void CopyEngine::release() {
  std::lock_guard lock(mutex_);
  ++served_;
  changed_.notify_all();
}

void Mark::pass() {
  std::lock_guard lock(mutex);
  passed_at = Clock::now();
  passed = true;
  changed.notify_all();
}

cudaStream_t resolve(cudaStream_t handle) {
  if (handle && handle != cudaStreamLegacy && handle != cudaStreamPerThread) return handle;
  std::lock_guard lock(streams.mutex);
  cudaStream_t& stream = streams.defaults[current_device()];
  if (!stream) {
    stream = create_stream();
    stream->is_default = true;
  }
  return stream;
}

std::shared_ptr<Mark> place_mark(cudaStream_t handle) {
  auto mark = std::make_shared<Mark>();
  cudaStream_t stream = resolve(handle);
  if (is_idle(stream)) {  // saves two thread switches
    std::lock_guard lock(stream->mutex);
    ++stream->marks;
    mark->pass();
  } else {
    enqueue(stream, {.kind = QueueEntry::kMark, .run = [mark] { mark->pass(); }});
  }
  return mark;
}

void enqueue_wait(cudaStream_t stream, std::shared_ptr<Mark> mark) {
  if (!mark || mark->passed) return;
  enqueue(resolve(stream),
          {.kind = QueueEntry::kWait, .run = [mark] { wait_for(*mark); }, .awaited = mark});
}

cudaError_t launch(cudaStream_t handle, Work work) {
  return launch_on(nullptr, resolve(handle), std::move(work));
}

cudaError_t launch_copy(cudaStream_t handle, bool to_host, Work work) {
  cudaStream_t stream = resolve(handle);
  CopyEngine* engines = to_host ? streams.to_host : streams.from_host;
  return launch_on(&engines[stream->device], stream, std::move(work));
}

cudaError_t launch_after(std::shared_ptr<Mark>& previous, cudaStream_t stream, Work work) {
  if (is_capturing(resolve(stream))) return launch(stream, std::move(work));
  enqueue_wait(stream, previous);
  RETURN_IF_ERROR(launch(stream, std::move(work)));
  previous = place_mark(stream);
  return cudaSuccess;
}

cudaError_t wait_for(Mark& mark) {
  std::unique_lock lock(mark.mutex);
  while (!mark.passed && !sticky_error()) mark.changed.wait_for(lock, kStickyErrorPoll);
  return sticky_error() ? fail(sticky_error()) : cudaSuccess;
}

cudaError_t drain(cudaStream_t stream) {
  RETURN_IF_ERROR(check_not_capturing(__func__, resolve(stream)));
  return wait_for(*place_mark(stream));
}

cudaError_t synchronize(Mark& mark) {
  count_synchronization();
  return wait_for(mark);
}

cudaError_t drain_device(int device) {
  std::unique_lock lock(streams.mutex);
  const std::vector<cudaStream_t> all = streams.all;
  lock.unlock();
  std::vector<std::shared_ptr<Mark>> ends;
  for (cudaStream_t stream : all) {
    if (stream->device == device) ends.push_back(place_mark(stream));
  }
  for (const auto& end : ends) RETURN_IF_ERROR(wait_for(*end));
  return cudaSuccess;
}

cudaError_t synchronize_device() {
  count_synchronization();
  return drain_device(current_device());
}

}  // namespace emulator

using namespace emulator;

// ---- Streams. All of them are non-blocking: none waits for the default stream by itself.

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -3;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  RETURN_IF_ERROR(require_context(__func__));
  std::lock_guard lock(streams.mutex);
  *stream = create_stream();
  (*stream)->priority = priority;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* stream) { return cudaStreamCreateWithFlags(stream, 0); }

CUresult cuStreamCreate(CUstream* stream, unsigned flags) {
  return static_cast<CUresult>(cudaStreamCreateWithFlags(stream, flags));
}

// The stream's work still has to finish, so the stream stays.
cudaError_t cudaStreamDestroy(cudaStream_t) { return require_health(__func__); }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  *priority = resolve(stream)->priority;
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_not_capturing(__func__, resolve(stream)));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  return is_idle(resolve(stream)) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_not_capturing(__func__, resolve(stream)));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  return synchronize(*place_mark(stream));
}

cudaError_t cudaDeviceSynchronize() {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_no_capture_on_device(__func__));
  return synchronize_device();
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  RETURN_IF_ERROR(require_context(__func__));
  return launch(stream, [=] { function(argument); });
}

cudaError_t cudaStreamAddCallback(cudaStream_t stream, cudaStreamCallback_t callback,
                                  void* argument, unsigned) {
  RETURN_IF_ERROR(require_context(__func__));
  return launch(stream, [=] { callback(stream, cudaSuccess, argument); });
}

// ---- Events

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  RETURN_IF_ERROR(require_context(__func__));
  *event = new CUevent_st;
  (*event)->flags = flags;
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  RETURN_IF_ERROR(require_context(__func__));
  if (is_capturing(resolve(stream))) return capture_record(stream, event, flags);
  forget_capture(event);
  event->mark->store(place_mark(stream));
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return cudaEventRecordWithFlags(event, stream, cudaEventRecordDefault);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned flags) {
  RETURN_IF_ERROR(require_context(__func__));
  cudaStream_t stream = resolve(handle);
  if (is_capturing(stream) || is_captured(event)) return capture_wait(stream, event, flags);
  enqueue_wait(stream, event->mark->load());
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  RETURN_IF_ERROR(require_health(__func__));
  RETURN_IF_ERROR(check_not_captured(__func__, event));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  const auto mark = event->mark->load();
  return !mark || mark->passed ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  RETURN_IF_ERROR(require_health(__func__));
  RETURN_IF_ERROR(check_not_captured(__func__, event));
  RETURN_IF_ERROR(check_unsafe_call(__func__));
  const auto mark = event->mark->load();
  return mark ? synchronize(*mark) : cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_not_captured(__func__, start));
  RETURN_IF_ERROR(check_not_captured(__func__, end));
  const auto first = start->mark->load();
  const auto second = end->mark->load();
  if (!first || !second || ((start->flags | end->flags) & cudaEventDisableTiming)) {
    return fail(cudaErrorInvalidResourceHandle);
  }
  if (!first->passed || !second->passed) return fail(cudaErrorNotReady);
  *milliseconds = 1000 * Seconds(second->passed_at - first->passed_at).count();
  return cudaSuccess;
}
