// Sends, receives and groups.
//
// A send occupies its stream until the peer has received all of it. The sends and receives of a
// group are one kernel, in which they progress together. Collectives don't wait for a group's end.
#include <algorithm>
#include <cstring>
#include <utility>
#include <vector>

#include "communicator.h"

using namespace emulator;
using namespace emulator::nccl;

namespace {

struct Transfer {
  bool is_send;
  Pipe* pipe;
  char* data;  // what remains to be copied
  size_t bytes;
};

// A group's transfers on one communicator and stream.
struct Batch {
  ncclComm_t comm;
  cudaStream_t stream;
  std::vector<Transfer> transfers;
};

thread_local int group_depth = 0;
thread_local std::vector<Batch> batches;

// Copies as much as the pipe allows. Returns whether that was anything.
bool advance(Transfer& transfer) {
  Pipe& pipe = *transfer.pipe;
  const size_t filled = pipe.sent - pipe.received;
  std::atomic<uint64_t>& position = transfer.is_send ? pipe.sent : pipe.received;
  const size_t offset = position % kPipeBytes;
  const size_t bytes = std::min(
      {transfer.bytes, transfer.is_send ? kPipeBytes - filled : filled, kPipeBytes - offset});
  if (bytes == 0) return false;
  if (transfer.is_send) {
    memcpy(pipe.data + offset, transfer.data, bytes);
  } else {
    memcpy(transfer.data, pipe.data + offset, bytes);
  }
  position += bytes;
  transfer.data += bytes;
  transfer.bytes -= bytes;
  return true;
}

// Transfers to or from the same peer take their turns in the order of the calls.
bool advance_any(std::vector<Transfer>& transfers) {
  bool advanced = false;
  for (auto transfer = transfers.begin(); transfer != transfers.end(); ++transfer) {
    const bool is_next = std::none_of(transfers.begin(), transfer, [&](const Transfer& earlier) {
      return earlier.bytes && earlier.pipe == transfer->pipe &&
             earlier.is_send == transfer->is_send;
    });
    if (is_next) advanced |= advance(*transfer);
  }
  return advanced;
}

bool is_complete(const Transfer& transfer) {
  return transfer.bytes == 0 &&
         (!transfer.is_send || transfer.pipe->received == transfer.pipe->sent);
}

void run(const ncclComm& comm, std::vector<Transfer> transfers) {
  comm.wait_until([&] {
    while (advance_any(transfers)) continue;
    return std::ranges::all_of(transfers, is_complete);
  });
}

ncclResult_t add_transfer(bool is_send, const void* data, size_t bytes, int peer, ncclComm_t comm,
                          cudaStream_t stream) {
  if (peer < 0 || peer >= comm->size) return refuse(ncclInvalidArgument, "invalid peer");
  ncclGroupStart();
  auto batch = std::ranges::find_if(
      batches, [&](const Batch& one) { return one.comm == comm && one.stream == stream; });
  if (batch == batches.end()) batch = batches.insert(batch, {comm, stream, {}});
  Pipe& pipe =
      is_send ? comm->shared->pipes[comm->rank][peer] : comm->shared->pipes[peer][comm->rank];
  batch->transfers.push_back({is_send, &pipe, host_address(data), bytes});
  return ncclGroupEnd();
}

}  // namespace

ncclResult_t ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (group_depth == 0) return refuse(ncclInvalidUsage, "ncclGroupEnd: not in a group call.");
  if (--group_depth > 0) return ncclSuccess;
  for (const Batch& batch : std::exchange(batches, {})) {
    const auto kernel = [batch] { run(*batch.comm, batch.transfers); };
    if (ncclResult_t error = batch.comm->launch(batch.stream, kernel)) return error;
  }
  return ncclSuccess;
}

ncclResult_t ncclSend(const void* source, size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return add_transfer(true, source, count * element_bytes(type), peer, comm, stream);
}

ncclResult_t ncclRecv(void* target, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return add_transfer(false, target, count * element_bytes(type), peer, comm, stream);
}
