// The functions that torch can call with a communicator and that are not emulated. Without these
// definitions the real NCCL would get the emulator's communicator, and crash.
// They take no arguments, so this file can't include nccl.h.
#include <cstdio>

constexpr int kNcclInvalidUsage = 5;

#define UNSUPPORTED(name)                                        \
  extern "C" int name() {                                        \
    fputs("emulated GPU: " #name " is not supported\n", stderr); \
    return kNcclInvalidUsage;                                    \
  }

UNSUPPORTED(ncclCommGetUniqueId)
UNSUPPORTED(ncclCommGrow)
UNSUPPORTED(ncclCommInitAll)
UNSUPPORTED(ncclCommMemStats)
UNSUPPORTED(ncclCommResume)
UNSUPPORTED(ncclCommShrink)
UNSUPPORTED(ncclCommSuspend)
UNSUPPORTED(ncclCommWindowDeregister)
UNSUPPORTED(ncclCommWindowRegister)
UNSUPPORTED(ncclDevCommCreate)
UNSUPPORTED(ncclGroupSimulateEnd)
UNSUPPORTED(ncclPutSignal)
UNSUPPORTED(ncclSignal)
UNSUPPORTED(ncclWaitSignal)
