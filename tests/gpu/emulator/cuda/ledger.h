// Which process uses how much of each GPU. Devices are physical indices here.
#pragma once
#include <cstddef>
#include <vector>

namespace emulator::ledger {

struct User {
  int pid;
  size_t bytes;
};

// The next four are about the machine on which this process created its first context.
void add_context(int device);
// Returns false if the GPU has no room.
bool allocate(int device, size_t bytes);
void release(int device, size_t bytes);
size_t free_bytes(int device);

// The processes with a context on the GPU, on the machine that EMULATED_GPU_STATE names now.
std::vector<User> users(int device);
size_t total_bytes(const std::vector<User>& users);

}  // namespace emulator::ledger
