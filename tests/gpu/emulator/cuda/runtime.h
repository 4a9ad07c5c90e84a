// What the parts of the emulated CUDA runtime share.
//
// Global objects are allocated and never freed, because stream threads still run during exit.
#pragma once
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>
#include <vector>

#include "emulator.h"

#define RETURN_IF_ERROR(call)                     \
  do {                                            \
    if (cudaError_t error = (call)) return error; \
  } while (false)

namespace emulator {

using Clock = std::chrono::steady_clock;
using Seconds = std::chrono::duration<double>;

struct Mark {
  std::mutex mutex;
  std::condition_variable changed;
  std::atomic<bool> passed{false};
  Clock::time_point passed_at;

  void pass();
};

// Where an event was last recorded, or null.
class LatestMark {
 public:
  std::shared_ptr<Mark> load() {
    std::lock_guard lock(mutex_);
    return mark_;
  }
  void store(std::shared_ptr<Mark> mark) {
    std::lock_guard lock(mutex_);
    mark_ = std::move(mark);
  }

 private:
  std::mutex mutex_;
  std::shared_ptr<Mark> mark_;
};

// Copies in one direction between the host and a GPU, for one stream at a time. A stream keeps it
// for as long as its next copy is ready. Waiting streams get it in turn, whatever their priorities.
class CopyEngine {
 public:
  void acquire();
  void release();

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  uint64_t tickets_ = 0;
  uint64_t served_ = 0;
};

struct QueueEntry {
  enum Kind { kWork, kMark, kWait } kind;
  Work run;
  CopyEngine* engine = nullptr;     // of a copy between the host and a GPU
  std::shared_ptr<Mark> awaited{};  // by a kWait
  Clock::time_point launched_at{};
  Seconds delay{};
};

struct Capture;
// For each stream of a capture, how many of its nodes come before some point.
using Dependencies = std::map<cudaStream_t, size_t>;

}  // namespace emulator

struct CUstream_st {
  int device = 0;
  int priority = 0;
  uint64_t number = 0;  // in the order of creation
  bool is_default = false;

  std::mutex mutex;  // guards the next four
  std::condition_variable changed;
  std::deque<emulator::QueueEntry> queue;  // the first entry stays here while it runs
  bool has_thread = false;
  uint64_t marks = 0;

  std::shared_ptr<emulator::Capture> capture;  // graphs.cpp guards these two
  emulator::Dependencies dependencies;
};

struct CUevent_st {
  unsigned flags = 0;
  // A graph that records the event shares this, and may outlive the event.
  std::shared_ptr<emulator::LatestMark> mark = std::make_shared<emulator::LatestMark>();

  std::shared_ptr<emulator::Capture> capture;  // graphs.cpp guards these two
  emulator::Dependencies dependencies;
};

namespace emulator {

// ---- devices.cpp. Each CUDA function starts with one of the first three.

cudaError_t require_driver(const char* caller);
// Also fails after a sticky error.
cudaError_t require_health(const char* caller);
// Also creates a context on the calling thread's GPU.
cudaError_t require_context(const char* caller);
// Returns the error, and keeps it for cudaGetLastError.
cudaError_t fail(cudaError_t error);
cudaError_t sticky_error();
// The calling thread's GPU, as an index among the visible ones.
int current_device();

// ---- streams.cpp

// Replaces the handles that stand for the default stream.
cudaStream_t resolve(cudaStream_t handle);
std::shared_ptr<Mark> place_mark(cudaStream_t stream);
void enqueue_wait(cudaStream_t stream, std::shared_ptr<Mark> mark);
// Like launch(), for a copy that needs a copy engine.
cudaError_t launch_copy(cudaStream_t stream, bool to_host, Work work);
// These two block the calling thread on the program's behalf, which counts as a synchronization.
cudaError_t synchronize(Mark& mark);
cudaError_t synchronize_device();

// ---- graphs.cpp

bool is_capturing(cudaStream_t stream);
// These three replace the ordinary call if the stream is capturing, or the event captured.
cudaError_t capture_work(cudaStream_t stream, Work work);
cudaError_t capture_record(cudaStream_t stream, cudaEvent_t event, unsigned flags);
cudaError_t capture_wait(cudaStream_t stream, cudaEvent_t event, unsigned flags);
bool is_captured(cudaEvent_t event);
void forget_capture(cudaEvent_t event);
// These fail, and invalidate the captures that they conflict with, if the call is not permitted.
cudaError_t check_unsafe_call(const char* caller);
cudaError_t check_not_capturing(const char* caller, cudaStream_t stream);
cudaError_t check_not_captured(const char* caller, cudaEvent_t event);
cudaError_t check_no_capture_on_device(const char* caller);

// ---- controls.cpp

// How long the work that is launched now on this stream is held back. The stream is locked.
Seconds launch_delay(const CUstream_st& stream);
void count_synchronization();

}  // namespace emulator
