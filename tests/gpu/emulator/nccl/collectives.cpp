// Collectives. Every rank copies its input to its slot, and then computes its output from all
// slots. Reductions go through the ranks in order, so their results are reproducible.
#include <algorithm>
#include <bit>
#include <cstdio>
#include <cstring>
#include <map>

#include "communicator.h"

using namespace emulator;
using namespace emulator::nccl;

namespace {

class BFloat16 {
 public:
  explicit BFloat16(float value) {
    const auto wide = std::bit_cast<uint32_t>(value);
    const uint32_t to_nearest_even = 0x7fff + (wide >> 16 & 1);
    bits_ = value != value ? 0x7fc0 : (wide + to_nearest_even) >> 16;
  }
  explicit operator float() const { return std::bit_cast<float>(uint32_t{bits_} << 16); }

 private:
  uint16_t bits_;
};

// Calls visit(stored, wide) with null pointers to the element's type and the type to compute in.
// Returns false for the types that have no arithmetic here.
template <class Visitor>
bool visit_type(ncclDataType_t type, Visitor visit) {
  const auto with = [&]<class Stored, class Wide>() {
    visit(static_cast<Stored*>(nullptr), static_cast<Wide*>(nullptr));
    return true;
  };
  switch (type) {
    case ncclInt8: return with.template operator()<int8_t, int64_t>();
    case ncclUint8: return with.template operator()<uint8_t, uint64_t>();
    case ncclInt32: return with.template operator()<int32_t, int64_t>();
    case ncclUint32: return with.template operator()<uint32_t, uint64_t>();
    case ncclInt64: return with.template operator()<int64_t, int64_t>();
    case ncclUint64: return with.template operator()<uint64_t, uint64_t>();
    case ncclFloat16: return with.template operator()<_Float16, float>();
    case ncclBfloat16: return with.template operator()<BFloat16, float>();
    case ncclFloat32: return with.template operator()<float, float>();
    case ncclFloat64: return with.template operator()<double, double>();
    default: return false;
  }
}

double read_scalar(const void* pointer, ncclDataType_t type) {
  double value = 0;
  visit_type(type, [&]<class Stored, class Wide>(Stored*, Wide*) {
    value = static_cast<Wide>(*reinterpret_cast<const Stored*>(host_address(pointer)));
  });
  return value;
}

// Gives the factor of a pre-multiplied sum. It is called in the stream.
using Factor = std::function<double()>;

struct PremultipliedSums {
  std::mutex mutex;
  std::map<int, Factor> factors;  // by operator
  int next_operator = ncclNumOps;
};
PremultipliedSums& premultiplied = *new PremultipliedSums;

template <class Wide>
Wide combine(ncclRedOp_t op, Wide total, Wide value) {
  switch (op) {
    case ncclProd: return total * value;
    case ncclMax: return std::max(total, value);
    case ncclMin: return std::min(total, value);
    default: return total + value;
  }
}

// Reduces the elements from `first` to `first + count` of all slots.
void reduce(const ncclComm& comm, void* target, size_t first, size_t count, ncclDataType_t type,
            ncclRedOp_t op) {
  visit_type(type, [&]<class Stored, class Wide>(Stored*, Wide*) {
    auto* output = reinterpret_cast<Stored*>(host_address(target));
    for (size_t i = 0; i < count; ++i) {
      Wide total = 0;
      for (int rank = 0; rank < comm.size; ++rank) {
        const Slot& slot = comm.shared->slots[rank];
        const Stored stored = reinterpret_cast<const Stored*>(slot.data)[first + i];
        const Wide value = static_cast<Wide>(stored) * static_cast<Wide>(slot.factor);
        total = rank == 0 ? value : combine(op, total, value);
      }
      output[i] = static_cast<Stored>(op == ncclAvg ? total / comm.size : total);
    }
  });
}

// Puts the same part of every rank's slot into the target, one after the other.
void concatenate(const ncclComm& comm, void* target, size_t offset, size_t bytes) {
  for (int rank = 0; rank < comm.size; ++rank) {
    memcpy(host_address(target) + rank * bytes, comm.shared->slots[rank].data + offset, bytes);
  }
}

struct Collective {
  const char* name;
  size_t bytes;  // the size that the call names, which is the same on all ranks
  const void* input;
  size_t input_bytes;
  Work write_output;
  Factor factor = nullptr;
};

void run(const ncclComm& comm, const Collective& collective) {
  Slot* slots = comm.shared->slots;
  Slot& own = slots[comm.rank];
  const auto post = [&] {
    snprintf(own.operation, sizeof own.operation, "%s of %zu bytes", collective.name,
             collective.bytes);
    own.factor = collective.factor ? collective.factor() : 1;
    if (collective.input_bytes)
      memcpy(own.data, host_address(collective.input), collective.input_bytes);
  };
  const auto read = [&] {
    for (int rank = 0; rank < comm.size; ++rank) {
      if (strcmp(own.operation, slots[rank].operation) == 0) continue;
      // Real NCCL hangs or corrupts data.
      fprintf(stderr, "emulated GPU: rank %d hangs in %s, because rank %d is in %s\n", comm.rank,
              own.operation, rank, slots[rank].operation);
      comm.wait_until([] { return false; });
      return;
    }
    collective.write_output();
  };
  comm.exchange(comm.shared->collective_rounds, post, read);
}

ncclResult_t launch_collective(ncclComm_t comm, cudaStream_t stream, Collective collective) {
  if (collective.input_bytes > kSlotBytes)
    return refuse(ncclInvalidArgument, "the emulated NCCL supports 256 MiB a call");
  return comm->launch(stream, [comm, collective] { run(*comm, collective); });
}

ncclResult_t launch_reduction(ncclComm_t comm, cudaStream_t stream, ncclDataType_t type,
                              ncclRedOp_t op, Collective collective) {
  if (!visit_type(type, [](auto*, auto*) {}))
    return refuse(ncclInvalidArgument, "the emulated NCCL can't reduce this type");
  if (op >= ncclNumOps) {
    std::lock_guard lock(premultiplied.mutex);
    if (!premultiplied.factors.contains(op))
      return refuse(ncclInvalidArgument, "unknown reduction operator");
    collective.factor = premultiplied.factors[op];
  }
  return launch_collective(comm, stream, std::move(collective));
}

}  // namespace

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  Factor factor = [=] { return read_scalar(scalar, type); };
  if (residence == ncclScalarHostImmediate) factor = [value = factor()] { return value; };
  std::lock_guard lock(premultiplied.mutex);
  *op = static_cast<ncclRedOp_t>(premultiplied.next_operator++);
  premultiplied.factors[*op] = factor;
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t op, ncclComm_t) {
  std::lock_guard lock(premultiplied.mutex);
  return premultiplied.factors.erase(op)
             ? ncclSuccess
             : refuse(ncclInvalidArgument, "unknown reduction operator");
}

ncclResult_t ncclAllReduce(const void* source, void* target, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] { reduce(*comm, target, 0, count, type, op); };
  return launch_reduction(comm, stream, type, op, {__func__, bytes, source, bytes, output});
}

ncclResult_t ncclReduce(const void* source, void* target, size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] {
    if (comm->rank == root) reduce(*comm, target, 0, count, type, op);
  };
  return launch_reduction(comm, stream, type, op, {__func__, bytes, source, bytes, output});
}

ncclResult_t ncclReduceScatter(const void* source, void* target, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] { reduce(*comm, target, comm->rank * count, count, type, op); };
  return launch_reduction(comm, stream, type, op,
                          {__func__, bytes, source, bytes * comm->size, output});
}

ncclResult_t ncclAllGather(const void* source, void* target, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] { concatenate(*comm, target, 0, bytes); };
  return launch_collective(comm, stream, {__func__, bytes, source, bytes, output});
}

ncclResult_t ncclGather(const void* source, void* target, size_t count, ncclDataType_t type,
                        int root, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] {
    if (comm->rank == root) concatenate(*comm, target, 0, bytes);
  };
  return launch_collective(comm, stream, {__func__, bytes, source, bytes, output});
}

ncclResult_t ncclAlltoAll(const void* source, void* target, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] { concatenate(*comm, target, comm->rank * bytes, bytes); };
  return launch_collective(comm, stream, {__func__, bytes, source, bytes * comm->size, output});
}

ncclResult_t ncclScatter(const void* source, void* target, size_t count, ncclDataType_t type,
                         int root, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] {
    memcpy(host_address(target), comm->shared->slots[root].data + comm->rank * bytes, bytes);
  };
  return launch_collective(
      comm, stream, {__func__, bytes, source, comm->rank == root ? bytes * comm->size : 0, output});
}

ncclResult_t ncclBroadcast(const void* source, void* target, size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  const size_t bytes = count * element_bytes(type);
  const auto output = [=] { memcpy(host_address(target), comm->shared->slots[root].data, bytes); };
  return launch_collective(comm, stream,
                           {__func__, bytes, source, comm->rank == root ? bytes : 0, output});
}

ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
