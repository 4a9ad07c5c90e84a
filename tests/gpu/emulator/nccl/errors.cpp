// NCCL's errors for a failed GPU and a failed network, with the texts of its source.
#include <set>

#include "communicator.h"

namespace emulator::nccl {
namespace {

std::atomic<ncclResult_t> network_error{ncclSuccess};

}  // namespace

ncclResult_t check_cuda(cudaError_t error) {
  if (!error) return ncclSuccess;
  static std::mutex mutex;
  static auto& texts = *new std::set<std::string>;  // threads may read them during the exit
  std::lock_guard lock(mutex);
  const auto text = texts.insert(std::string("Cuda failure '") + cudaGetErrorString(error) + "'");
  return refuse(ncclUnhandledCudaError, text.first->c_str());
}

}  // namespace emulator::nccl

using namespace emulator::nccl;

// As between the GPUs of one node, nothing tells a rank that its peer has died, unless a test does.
ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t* error) {
  *error = network_error;
  return ncclSuccess;
}

// What the InfiniBand transport gives for a fatal event of its own card, or for a silent peer.
extern "C" void emulator_fail_network(bool own_card) {
  network_error =
      own_card ? refuse(ncclSystemError,
                        "communicator encountered a fatal error (detected in ncclIbTest)")
               : refuse(ncclRemoteError,
                        "NET/IB: Got completion from peer 192.0.2.2<47000> with "
                        "status=IBV_WC_RETRY_EXC_ERR(12) opcode=IBV_WC_SEND(0) vendor_err=129");
}
