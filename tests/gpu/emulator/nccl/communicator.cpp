// Creating, splitting and ending communicators.
//
// The shared memory is a deleted file, so a killed job leaves nothing behind. The process that
// makes a unique ID keeps the file open until all ranks have opened it through /proc.
#include "communicator.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <string_view>
#include <vector>

namespace emulator::nccl {
namespace {

constexpr int kShortestPollUs = 50;
constexpr int kLongestPollUs = 2000;

std::atomic<const char*> last_refusal{""};

// As in NCCL, a process reads its host's ID once.
size_t host_hash() {
  static const size_t hash = [] {
    const char* id = getenv("NCCL_HOSTID");
    return std::hash<std::string_view>{}(id ? id : "");
  }();
  return hash;
}

// The contents of a unique ID.
struct FileReference {
  pid_t owner;
  int descriptor;
  char name[32];  // tells the file from a later one with the same descriptor
};
static_assert(sizeof(FileReference) <= sizeof(ncclUniqueId));

int open_referenced(const FileReference& file) {
  const std::string link =
      "/proc/" + std::to_string(file.owner) + "/fd/" + std::to_string(file.descriptor);
  char target[4096] = {};
  if (readlink(link.c_str(), target, sizeof target - 1) < 0 || !strstr(target, file.name))
    return -1;
  return open(link.c_str(), O_RDWR | O_CLOEXEC);
}

ncclResult_t join(ncclComm_t* result, int size, const ncclUniqueId& id, int rank) {
  if (size > kMaxRanks) return refuse(ncclInvalidArgument, "the emulated NCCL supports 16 ranks");
  if (rank < 0 || rank >= size) return refuse(ncclInvalidArgument, "Invalid rank requested");
  int device;
  if (ncclResult_t error = check_cuda(cudaGetDevice(&device))) return error;
  if (ncclResult_t error = check_cuda(cudaSetDevice(device))) return error;
  FileReference file;
  memcpy(&file, &id, sizeof file);
  const int descriptor = open_referenced(file);
  if (descriptor < 0)  // the process that made the unique ID has exited
    return refuse(ncclRemoteError,
                  "ncclOsSocketStartConnect: connect to 127.0.0.1<47000> returned Connection "
                  "refused, exceeded error retry count after 35 attempts");
  void* start =
      mmap(nullptr, sizeof(SharedMemory), PROT_READ | PROT_WRITE, MAP_SHARED, descriptor, 0);
  close(descriptor);
  if (start == MAP_FAILED) return refuse(ncclSystemError, "can't map the communicator's memory");

  // A communicator is never deleted: after an abort its operations may still be in a stream.
  auto* comm = *result = new ncclComm;
  comm->rank = rank;
  comm->size = size;
  comm->device = device;
  comm->shared = static_cast<SharedMemory*>(start);
  Placement* placements = comm->shared->placements;
  placements[rank] = {host_hash(), physical_device()};
  ++comm->shared->joined;
  const bool complete = comm->wait_until([&] { return comm->shared->joined == size; });
  if (file.owner == getpid()) close(file.descriptor);
  if (!complete) return refuse(ncclInternalError, "aborted during initialization");
  if (setting("NCCL_MULTI_RANK_GPU_ENABLE", 0)) return ncclSuccess;
  for (int other = 0; other < size; ++other) {
    if (std::count(placements, placements + size, placements[other]) > 1) {
      return refuse(ncclInvalidUsage,
                    "Multiple Ranks are using the same GPU/Partition. Set "
                    "NCCL_MULTI_RANK_GPU_ENABLE=1 to enable this configuration.");
    }
  }
  return ncclSuccess;
}

// Every rank's request, or none after an abort.
std::vector<SplitRequest> share_split_request(const ncclComm& comm, const SplitRequest& request) {
  SplitRequest* posted = comm.shared->split_requests;
  std::vector<SplitRequest> requests;
  comm.exchange(
      comm.shared->split_rounds, [&] { posted[comm.rank] = request; },
      [&] { requests.assign(posted, posted + comm.size); });
  return requests;
}

}  // namespace

ncclResult_t refuse(ncclResult_t error, const char* reason) {
  last_refusal = reason;
  return error;
}

size_t element_bytes(ncclDataType_t type) {
  switch (type) {
    case ncclFloat16:
    case ncclBfloat16: return 2;
    case ncclInt32:
    case ncclUint32:
    case ncclFloat32: return 4;
    case ncclInt64:
    case ncclUint64:
    case ncclFloat64: return 8;
    default: return 1;
  }
}

}  // namespace emulator::nccl

using namespace emulator;
using namespace emulator::nccl;

bool ncclComm::wait_until(const std::function<bool()>& condition) const {
  for (int pause_us = kShortestPollUs; !aborted;
       pause_us = std::min(pause_us * 5 / 4, kLongestPollUs)) {
    if (condition()) return true;
    usleep(pause_us);
  }
  return false;
}

bool ncclComm::exchange(Rounds& rounds, const Work& post, const Work& read) const {
  const auto all_reach = [&](const std::atomic<uint64_t>* counts, uint64_t round) {
    return wait_until([&] {
      return std::all_of(counts, counts + size, [&](const auto& count) { return count >= round; });
    });
  };
  const uint64_t round = rounds.posted[rank] + 1;
  if (!all_reach(rounds.read, round - 1)) return false;
  post();
  rounds.posted[rank] = round;
  if (!all_reach(rounds.posted, round)) return false;
  read();
  rounds.read[rank] = round;
  return true;
}

ncclResult_t ncclComm::launch(cudaStream_t stream, Work work) {
  if (aborted) return refuse(ncclInvalidUsage, "the communicator was aborted or destroyed");
  std::lock_guard lock(launch_mutex);
  return check_cuda(launch_after(last_operation, stream, std::move(work)));
}

const char* ncclGetLastError(ncclComm_t) { return last_refusal; }

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  const char* folder = getenv("TMPDIR");
  std::string path = std::string(folder ? folder : "/tmp") + "/emulated-nccl-XXXXXX";
  FileReference file = {getpid(), mkostemp(path.data(), O_CLOEXEC), {}};
  if (file.descriptor < 0) return refuse(ncclSystemError, "can't create a temporary file");
  unlink(path.c_str());
  if (ftruncate(file.descriptor, sizeof(SharedMemory))) {
    close(file.descriptor);
    return refuse(ncclSystemError, "can't enlarge a temporary file");
  }
  path.copy(file.name, sizeof file.name - 1, path.rfind('/'));
  *id = {};
  memcpy(id, &file, sizeof file);
  return ncclSuccess;
}

// Initialization always blocks, also if the configuration asks for a non-blocking communicator.
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t*) {
  return join(comm, size, id, rank);
}

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return join(comm, size, id, rank);
}

ncclResult_t ncclCommInitRankScalable(ncclComm_t* comm, int size, int rank, int, ncclUniqueId* ids,
                                      ncclConfig_t*) {
  return join(comm, size, ids[0], rank);
}

// In one round the ranks learn their groups. In another, each group's first rank posts an ID.
ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* result, ncclConfig_t*) {
  *result = nullptr;
  SplitRequest own = {color, key, {}};
  auto requests = share_split_request(*comm, own);
  std::vector<int> members;
  for (int rank = 0; rank < std::ssize(requests); ++rank) {
    if (color != NCCL_SPLIT_NOCOLOR && requests[rank].color == color) members.push_back(rank);
  }
  std::ranges::stable_sort(members, {}, [&](int rank) { return requests[rank].key; });
  if (!members.empty() && members.front() == comm->rank) {
    if (ncclResult_t error = ncclGetUniqueId(&own.id)) return error;
  }
  requests = share_split_request(*comm, own);
  if (requests.empty()) return refuse(ncclInternalError, "aborted during a split");
  if (members.empty()) return ncclSuccess;
  const int rank = std::ranges::find(members, comm->rank) - members.begin();
  return join(result, members.size(), requests[members.front()].id, rank);
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

ncclResult_t ncclCommCuDevice(const ncclComm_t comm, int* device) {
  *device = comm->device;
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  std::unique_lock lock(comm->launch_mutex);
  const auto last = comm->last_operation;
  lock.unlock();
  return last ? check_cuda(wait_for(*last)) : ncclSuccess;
}

// Real NCCL then frees the communicator's GPU memory, which waits for all work on that GPU. So an
// abort hangs while an operation of another communicator does.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->aborted = true;
  drain_device(comm->device);  // an abort also succeeds on a failed GPU
  return ncclSuccess;
}

// This frees nothing, and waits only for the communicator's own operations.
ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  if (!comm) return ncclSuccess;
  comm->aborted = true;
  return ncclCommFinalize(comm);
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  if (ncclResult_t error = ncclCommFinalize(comm)) return error;
  if (!comm->aborted.exchange(true)) munmap(comm->shared, sizeof(SharedMemory));
  return ncclSuccess;
}

// Registered buffers only make real NCCL faster.
ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

ncclResult_t ncclMemAlloc(void** pointer, size_t bytes) {
  return check_cuda(cudaMalloc(pointer, bytes));
}

ncclResult_t ncclMemFree(void* pointer) { return check_cuda(cudaFree(pointer)); }
