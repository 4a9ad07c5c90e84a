// NCCL's C interface over a shared file, under torch's real ProcessGroupNCCL.
// Operations run in their stream. If a peer dies they wait until the communicator is aborted.
#include <fcntl.h>
#include <nccl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <random>
#include <string>
#include <vector>

#include "emulator.h"

namespace {
constexpr int kRanks = 8;
constexpr size_t kSlot = size_t{256} << 20, kPipe = size_t{16} << 20;  // the file is sparse
struct Shared {
  std::atomic<uint64_t> attached, posted[kRanks], consumed[kRanks], sent[kRanks][kRanks], received[kRanks][kRanks];
  int gpu[kRanks];
  char slot[kRanks][kSlot], pipe[kRanks][kRanks][kPipe];
};
thread_local int group_depth = 0;
thread_local std::vector<std::function<void()>> receives;  // a group's sends go first
const char* complaint = "";
}  // namespace

struct ncclComm {
  std::string name;
  int rank, size, splits = 0;
  Shared* shared;
  std::atomic<uint64_t> issued{0};
  std::atomic<bool> aborted{false};

  template <class Test> bool until(Test test) {
    for (int tries = 0; !test(); ++tries) {
      if (aborted) return false;
      usleep(std::min(50 + 10 * tries, 2000));
    }
    return true;
  }
  bool all_reach(std::atomic<uint64_t>* counts, uint64_t turn) {
    return until([&] { return std::all_of(counts, counts + size, [&](auto& count) { return count >= turn; }); });
  }
  void exchange(uint64_t turn, const char* mine, size_t bytes, const std::function<void()>& read) {
    if (!all_reach(shared->consumed, turn - 1)) return;
    memcpy(shared->slot[rank], mine, bytes);
    shared->posted[rank] = turn;
    if (!all_reach(shared->posted, turn)) return;
    read();
    shared->consumed[rank] = turn;
  }
  ncclResult_t collective(cudaStream_t stream, const void* mine, size_t bytes, std::function<void()> read) {
    if (bytes > kSlot) return complaint = "too large for the fake NCCL", ncclInvalidArgument;
    emulator::enqueue(stream, [=, this, turn = ++issued] { exchange(turn, emulator::host(mine), bytes, read); });
    return ncclSuccess;
  }
};

namespace {
size_t width(ncclDataType_t type) {
  switch (type) {
    case ncclFloat16: case ncclBfloat16: return 2;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4;
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8;
    default: return 1;
  }
}
struct Brain {
  uint16_t bits;
  Brain(float value) { uint32_t w; memcpy(&w, &value, 4); bits = value != value ? 0x7fc0 : (w + 0x7fff + (w >> 16 & 1)) >> 16; }
  operator float() const { uint32_t w = uint32_t{bits} << 16; float value; memcpy(&value, &w, 4); return value; }
};
template <class Stored, class Wide> void fold(ncclComm* comm, char* target, size_t first, size_t count, ncclRedOp_t op) {
  for (size_t i = 0; i < count; ++i) {
    Wide total = ((Stored*)comm->shared->slot[0])[first + i];
    for (int rank = 1; rank < comm->size; ++rank) {
      Wide one = ((Stored*)comm->shared->slot[rank])[first + i];
      total = op == ncclProd ? total * one : op == ncclMax ? std::max(total, one) : op == ncclMin ? std::min(total, one) : total + one;
    }
    ((Stored*)target)[i] = Stored(op == ncclAvg ? total / comm->size : total);
  }
}
void reduce(ncclComm* comm, void* target, size_t first, size_t count, ncclDataType_t type, ncclRedOp_t op) {
  auto how = type == ncclFloat32 ? fold<float, float> : type == ncclFloat64 ? fold<double, double>
           : type == ncclBfloat16 ? fold<Brain, float> : type == ncclFloat16 ? fold<_Float16, float>
           : type == ncclInt64 ? fold<int64_t, int64_t> : type == ncclInt32 ? fold<int32_t, int64_t>
           : type == ncclInt8 ? fold<int8_t, int64_t> : fold<uint8_t, int64_t>;
  how(comm, emulator::host(target), first, count, op);
}
ncclResult_t attach(ncclComm_t* made, const std::string& name, int size, int rank) {
  if (size > kRanks) return complaint = "too many ranks for the fake NCCL", ncclInvalidArgument;
  const char *folder = getenv("TMPDIR"), *node = getenv("GROUP_RANK");
  std::string path = std::string(folder ? folder : "/tmp") + "/fakenccl-" + name;
  int fd = open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (fd < 0 || ftruncate(fd, sizeof(Shared))) return ncclSystemError;
  auto* shared = (Shared*)mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
  close(fd);
  auto* comm = *made = new ncclComm{name, rank, size, 0, shared};
  shared->gpu[rank] = 100 * atoi(node ? node : "0") + emulator::physical_device();
  ++shared->attached;
  comm->until([&] { return shared->attached == (uint64_t)size; });
  unlink(path.c_str());
  if (std::count(shared->gpu, shared->gpu + size, shared->gpu[rank]) > 1) return complaint = "Duplicate GPU detected", ncclInvalidUsage;
  return ncclSuccess;
}
void stream_through(ncclComm* comm, int from, int to, char* data, size_t bytes, bool sending) {
  auto &sent = comm->shared->sent[from][to], &received = comm->shared->received[from][to];
  for (auto& mine = sending ? sent : received; bytes;) {
    auto room = [&] { return sending ? kPipe - (sent - received) : sent - received; };
    if (!comm->until([&] { return room() > 0; })) return;
    size_t at = mine % kPipe, part = std::min({bytes, (size_t)room(), kPipe - at});
    char* pipe = comm->shared->pipe[from][to] + at;
    sending ? memcpy(pipe, data, part) : memcpy(data, pipe, part);
    mine += part, data += part, bytes -= part;
  }
}
}  // namespace

extern "C" {
const char* ncclGetLastError(ncclComm_t) { return complaint; }
ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device source;
  memset(id, 0, sizeof *id);
  return snprintf(id->internal, 32, "%08x%08x", source(), source()), ncclSuccess;
}
ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) { return attach(comm, id.internal, size, rank); }
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank, ncclConfig_t*) { return attach(comm, id.internal, size, rank); }
ncclResult_t ncclCommSplit(ncclComm_t comm, int colour, int key, ncclComm_t* made, ncclConfig_t*) {
  int mine[2] = {colour, key}, size = 0, rank = 0;
  comm->exchange(++comm->issued, (char*)mine, sizeof mine, [&] {
    for (int other = 0; other < comm->size; ++other)
      if (int* theirs = (int*)comm->shared->slot[other]; theirs[0] == colour)
        ++size, rank += std::pair(theirs[1], other) < std::pair(key, comm->rank);
  });
  std::string name = comm->name + "-" + std::to_string(++comm->splits) + "-" + std::to_string(colour);
  return colour == NCCL_SPLIT_NOCOLOR ? (*made = nullptr, ncclSuccess) : attach(made, name, size, rank);
}
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) { return *error = ncclSuccess; }
ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) { return *size = comm->size, ncclSuccess; }
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) { return *rank = comm->rank, ncclSuccess; }
ncclResult_t ncclCommFinalize(ncclComm_t comm) { return comm->until([&] { return comm->shared->consumed[comm->rank] >= comm->issued; }), ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return ncclCommFinalize(comm); }
ncclResult_t ncclCommAbort(ncclComm_t comm) { return comm->aborted = true, ncclSuccess; }
ncclResult_t ncclGroupStart() { return ++group_depth, ncclSuccess; }
ncclResult_t ncclGroupEnd() {
  if (--group_depth == 0)
    for (auto& launch : std::exchange(receives, {})) launch();
  return ncclSuccess;
}
ncclResult_t ncclAllReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return comm->collective(stream, source, count * width(type), [=] { reduce(comm, target, 0, count, type, op); });
}
ncclResult_t ncclReduce(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  return comm->collective(stream, source, count * width(type), [=] { if (comm->rank == root) reduce(comm, target, 0, count, type, op); });
}
ncclResult_t ncclReduceScatter(const void* source, void* target, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return comm->collective(stream, source, count * comm->size * width(type), [=] { reduce(comm, target, comm->rank * count, count, type, op); });
}
ncclResult_t ncclAllGather(const void* source, void* target, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream) {
  return comm->collective(stream, source, count * width(type), [=, bytes = count * width(type)] {
    for (int rank = 0; rank < comm->size; ++rank) memcpy(emulator::host(target) + rank * bytes, comm->shared->slot[rank], bytes);
  });
}
ncclResult_t ncclBroadcast(const void* source, void* target, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  size_t bytes = count * width(type);
  return comm->collective(stream, source, comm->rank == root ? bytes : 0, [=] { memcpy(emulator::host(target), comm->shared->slot[root], bytes); });
}
ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
ncclResult_t ncclSend(const void* source, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return emulator::enqueue(stream, [=] { stream_through(comm, comm->rank, peer, emulator::host(source), count * width(type), true); }), ncclSuccess;
}
ncclResult_t ncclRecv(void* target, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  ncclGroupStart();
  receives.push_back([=] { emulator::enqueue(stream, [=] { stream_through(comm, peer, comm->rank, emulator::host(target), count * width(type), false); }); });
  return ncclGroupEnd();
}
}
