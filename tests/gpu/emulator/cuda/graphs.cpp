// CUDA graphs by stream capture, and the calls that a capture forbids.
// A replay runs the captured work in one stream, in the order in which it was captured.
#include <cuda.h>

#include <algorithm>
#include <thread>
#include <utility>

#include "runtime.h"

namespace emulator {

// Consecutive kernels share one part, which takes one place in the launch queue.
// An external event has a part of its own.
struct GraphPart {
  std::shared_ptr<std::vector<Work>> work;
  std::shared_ptr<LatestMark> record;
  std::shared_ptr<LatestMark> wait;
};

}  // namespace emulator

struct CUgraph_st {
  std::vector<emulator::GraphPart> parts;
  size_t nodes = 0;
};

struct CUgraphExec_st {
  std::vector<emulator::GraphPart> parts;
};

namespace emulator {

struct Capture {
  unsigned long long id = 0;
  cudaStreamCaptureMode mode = cudaStreamCaptureModeGlobal;
  std::thread::id thread;
  std::vector<cudaStream_t> streams;  // the one that began it, then those that joined
  std::unique_ptr<CUgraph_st> graph = std::make_unique<CUgraph_st>();
  bool invalidated = false;
  bool ended = false;
};

namespace {

std::mutex& mutex =
    *new std::mutex;  // guards all captures, also their fields in streams and events
auto& captures = *new std::vector<std::shared_ptr<Capture>>;  // those in progress
unsigned long long last_capture_id = 0;
thread_local cudaStreamCaptureMode thread_mode = cudaStreamCaptureModeGlobal;

cudaError_t invalidate(Capture& capture, const char* caller, cudaError_t error) {
  log("%s invalidated a graph capture", caller);
  capture.invalidated = true;
  return fail(error);
}

// Whether the capture forbids potentially unsafe calls in this thread. The documentation of
// cudaThreadExchangeStreamCaptureMode states the rule.
bool restricts_this_thread(const Capture& capture) {
  if (thread_mode == cudaStreamCaptureModeRelaxed) return false;
  if (capture.thread == std::this_thread::get_id())
    return capture.mode != cudaStreamCaptureModeRelaxed;
  return thread_mode == cudaStreamCaptureModeGlobal && capture.mode == cudaStreamCaptureModeGlobal;
}

bool in_open_capture(cudaEvent_t event) { return event->capture && !event->capture->ended; }

// Another thread may have ended the capture since the caller asked is_capturing().
cudaError_t require_valid_capture(cudaStream_t stream) {
  const bool valid = stream->capture && !stream->capture->invalidated;
  return valid ? cudaSuccess : fail(cudaErrorStreamCaptureInvalidated);
}

CUgraph_st& add_node(cudaStream_t stream) {
  ++stream->dependencies[stream];
  ++stream->capture->graph->nodes;
  return *stream->capture->graph;
}

bool all_streams_rejoined(const Capture& capture) {
  Dependencies& awaited = capture.streams.front()->dependencies;
  return std::ranges::all_of(capture.streams, [&](cudaStream_t stream) {
    return awaited[stream] == stream->dependencies[stream];
  });
}

}  // namespace

bool is_capturing(cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return stream->capture != nullptr;
}

bool is_captured(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  return in_open_capture(event);
}

void forget_capture(cudaEvent_t event) {
  std::lock_guard lock(mutex);
  event->capture = nullptr;
}

cudaError_t capture_work(cudaStream_t stream, Work work) {
  std::lock_guard lock(mutex);
  RETURN_IF_ERROR(require_valid_capture(stream));
  auto& parts = add_node(stream).parts;
  if (parts.empty() || !parts.back().work)
    parts.emplace_back().work = std::make_shared<std::vector<Work>>();
  parts.back().work->push_back(std::move(work));
  return cudaSuccess;
}

cudaError_t capture_record(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  std::lock_guard lock(mutex);
  RETURN_IF_ERROR(require_valid_capture(stream));
  if (flags & cudaEventRecordExternal) {
    add_node(stream).parts.emplace_back().record = event->mark;
  } else {
    event->capture = stream->capture;
    event->dependencies = stream->dependencies;
    event->mark->store(nullptr);
  }
  return cudaSuccess;
}

cudaError_t capture_wait(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  std::lock_guard lock(mutex);
  if (!stream->capture) {  // waiting for a captured event makes the stream part of the capture
    if (!in_open_capture(event)) return cudaSuccess;
    if (stream->is_default)
      return invalidate(*event->capture, __func__, cudaErrorStreamCaptureImplicit);
    stream->capture = event->capture;
    stream->capture->streams.push_back(stream);
  }
  RETURN_IF_ERROR(require_valid_capture(stream));
  if (event->capture == stream->capture) {
    for (auto [other, nodes] : event->dependencies) {
      stream->dependencies[other] = std::max(stream->dependencies[other], nodes);
    }
  } else if (in_open_capture(event)) {
    return invalidate(*stream->capture, __func__, cudaErrorStreamCaptureMerge);
  } else if (flags & cudaEventWaitExternal) {
    add_node(stream).parts.emplace_back().wait = event->mark;
  } else if (event->mark->load()) {
    return invalidate(*stream->capture, __func__, cudaErrorStreamCaptureIsolation);
  }
  return cudaSuccess;
}

cudaError_t check_unsafe_call(const char* caller) {
  std::lock_guard lock(mutex);
  cudaError_t error = cudaSuccess;
  for (const auto& capture : captures) {
    if (restricts_this_thread(*capture))
      error = invalidate(*capture, caller, cudaErrorStreamCaptureUnsupported);
  }
  return error;
}

cudaError_t check_not_capturing(const char* caller, cudaStream_t stream) {
  std::lock_guard lock(mutex);
  return stream->capture ? invalidate(*stream->capture, caller, cudaErrorStreamCaptureUnsupported)
                         : cudaSuccess;
}

cudaError_t check_not_captured(const char* caller, cudaEvent_t event) {
  std::lock_guard lock(mutex);
  return in_open_capture(event) ? invalidate(*event->capture, caller, cudaErrorCapturedEvent)
                                : cudaSuccess;
}

cudaError_t check_no_capture_on_device(const char* caller) {
  std::lock_guard lock(mutex);
  cudaError_t error = cudaSuccess;
  for (const auto& capture : captures) {
    if (capture->streams.front()->device == current_device()) {
      error = invalidate(*capture, caller, cudaErrorStreamCaptureUnsupported);
    }
  }
  return error;
}

}  // namespace emulator

using namespace emulator;

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, thread_mode);
  return cudaSuccess;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  const auto previous = std::exchange(thread_mode, static_cast<cudaStreamCaptureMode>(*mode));
  *mode = static_cast<CUstreamCaptureMode>(previous);
  return CUDA_SUCCESS;
}

cudaError_t cudaStreamBeginCapture(cudaStream_t handle, cudaStreamCaptureMode mode) {
  RETURN_IF_ERROR(require_context(__func__));
  cudaStream_t stream = resolve(handle);
  std::lock_guard lock(mutex);
  if (stream->is_default) return fail(cudaErrorStreamCaptureUnsupported);
  if (stream->capture) return fail(cudaErrorIllegalState);
  stream->capture = captures.emplace_back(std::make_shared<Capture>());
  stream->capture->id = ++last_capture_id;
  stream->capture->mode = mode;
  stream->capture->thread = std::this_thread::get_id();
  stream->capture->streams = {stream};
  return cudaSuccess;
}

cudaError_t cudaStreamEndCapture(cudaStream_t handle, cudaGraph_t* graph) {
  *graph = nullptr;
  cudaStream_t stream = resolve(handle);
  std::lock_guard lock(mutex);
  const std::shared_ptr<Capture> capture = stream->capture;
  if (!capture) return fail(cudaErrorIllegalState);
  if (stream != capture->streams.front())
    return invalidate(*capture, __func__, cudaErrorStreamCaptureUnmatched);
  if (capture->mode != cudaStreamCaptureModeRelaxed &&
      capture->thread != std::this_thread::get_id()) {
    return fail(cudaErrorStreamCaptureWrongThread);
  }
  const bool rejoined = all_streams_rejoined(*capture);
  for (cudaStream_t member : capture->streams) {
    member->capture = nullptr;
    member->dependencies.clear();
  }
  capture->ended = true;
  std::erase(captures, capture);
  if (capture->invalidated) return fail(cudaErrorStreamCaptureInvalidated);
  if (!rejoined) return fail(cudaErrorStreamCaptureUnjoined);
  *graph = capture->graph.release();
  return cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t handle, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t** last_nodes,
                                     const cudaGraphEdgeData** edges, size_t* last_node_count) {
  RETURN_IF_ERROR(require_context(__func__));
  cudaStream_t stream = resolve(handle);
  std::lock_guard lock(mutex);
  const auto& capture = stream->capture;
  if (!capture) {
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
  }
  *status =
      capture->invalidated ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
  if (id) *id = capture->id;
  if (graph) *graph = capture->graph.get();
  // Single nodes have no handles here.
  if (last_nodes) *last_nodes = nullptr;
  if (edges) *edges = nullptr;
  if (last_node_count) *last_node_count = 0;
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(stream, status, nullptr, nullptr, nullptr, nullptr, nullptr);
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t* nodes, size_t* count) {
  if (nodes) return fail(cudaErrorNotSupported);
  *count = graph->nodes;
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long) {
  RETURN_IF_ERROR(require_context(__func__));
  *executable = new CUgraphExec_st{graph->parts};
  return cudaSuccess;
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  RETURN_IF_ERROR(require_context(__func__));
  RETURN_IF_ERROR(check_not_capturing(__func__, resolve(stream)));
  for (const GraphPart& part : executable->parts) {
    if (part.record) part.record->store(place_mark(stream));
    if (part.wait) enqueue_wait(stream, part.wait->load());
    if (!part.work) continue;
    RETURN_IF_ERROR(launch(stream, [kernels = part.work] {
      for (const Work& kernel : *kernels) {
        if (!sticky_error()) kernel();
      }
    }));
  }
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  delete graph;
  return cudaSuccess;
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t executable) {
  delete executable;
  return cudaSuccess;
}

// A user object ties something to a graph's lifetime. Here it lives until the process ends.
cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void* pointer, cudaHostFn_t, unsigned,
                                 unsigned) {
  *object = static_cast<cudaUserObject_t>(pointer);
  return cudaSuccess;
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) {
  return cudaSuccess;
}

cudaError_t cudaUserObjectRelease(cudaUserObject_t, unsigned) { return cudaSuccess; }
