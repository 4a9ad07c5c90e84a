// NCCL's C interface, over memory that the ranks of a communicator share.
// Operations run in their stream. If a peer dies, they wait until the communicator is aborted.
#pragma once
#include <nccl.h>

#include <atomic>
#include <mutex>

#include "emulator.h"

namespace emulator::nccl {

constexpr int kMaxRanks = 16;
constexpr size_t kSlotBytes = size_t{256} << 20;  // only what is used takes up memory
constexpr size_t kPipeBytes = size_t{1} << 20;

// Counts the rounds of an exchange in which every rank posts data and reads that of the others.
struct Rounds {
  std::atomic<uint64_t> posted[kMaxRanks];
  std::atomic<uint64_t> read[kMaxRanks];
};

// A rank's part in the current collective.
struct Slot {
  char operation[64];  // its name and size, which must be the same on all ranks
  double factor;       // of a pre-multiplied sum
  alignas(64) char data[kSlotBytes];
};

// A ring buffer from one rank to another.
struct Pipe {
  std::atomic<uint64_t> sent;
  std::atomic<uint64_t> received;
  char data[kPipeBytes];
};

struct SplitRequest {
  int color;
  int key;
  ncclUniqueId id;
};

struct Placement {
  size_t host_hash;
  int device;
  bool operator==(const Placement&) const = default;
};

struct SharedMemory {
  std::atomic<int> joined;
  Placement placements[kMaxRanks];
  Rounds split_rounds;
  SplitRequest split_requests[kMaxRanks];
  Rounds collective_rounds;
  Slot slots[kMaxRanks];
  Pipe pipes[kMaxRanks][kMaxRanks];  // by sender, then receiver
};

// Returns the error, and keeps the text for ncclGetLastError.
ncclResult_t refuse(ncclResult_t error, const char* reason);
// The result for a CUDA call's, with NCCL's text if that has failed.
ncclResult_t check_cuda(cudaError_t error);
size_t element_bytes(ncclDataType_t type);

}  // namespace emulator::nccl

struct ncclComm {
  int rank = 0;
  int size = 0;
  int device = 0;
  emulator::nccl::SharedMemory* shared = nullptr;
  std::atomic<bool> aborted{false};

  std::mutex launch_mutex;
  std::shared_ptr<emulator::Mark> last_operation;

  // Polls the condition. Returns false if the communicator is aborted first.
  bool wait_until(const std::function<bool()>& condition) const;
  // One round: calls post() when the previous round is over, and read() when all ranks have posted.
  bool exchange(emulator::nccl::Rounds& rounds, const emulator::Work& post,
                const emulator::Work& read) const;
  // A communicator's operations run in the order of their launches, also in different streams.
  ncclResult_t launch(cudaStream_t stream, emulator::Work work);
};
