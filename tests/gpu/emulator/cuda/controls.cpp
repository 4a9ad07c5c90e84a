// What tests can do to the emulated GPU and ask of it. gpu_controls.py calls these functions.
#include <thread>

#include "runtime.h"

namespace emulator {
namespace {

constexpr double kDefaultRandomDelayS = 0.02;

struct Delays {
  std::mutex mutex;
  uint64_t seed = setting("EMULATED_GPU_DELAY_SEED", 0);
  double random_s = setting("EMULATED_GPU_DELAY_SEED", -1) < 0
                        ? 0
                        : setting("EMULATED_GPU_DELAY_S", kDefaultRandomDelayS);
  double side_streams_s = 0;
  cudaStream_t main_stream = nullptr;
};

// Created at the first use, so that a forked rank reads its own variables.
Delays& delays() {
  static Delays& instance = *new Delays;
  return instance;
}

thread_local uint64_t synchronizations = 0;

// The finalizer of SplitMix64.
uint64_t mix(uint64_t value) {
  value += 0x9e3779b97f4a7c15;
  value = (value ^ (value >> 30)) * 0xbf58476d1ce4e5b9;
  value = (value ^ (value >> 27)) * 0x94d049bb133111eb;
  return value ^ (value >> 31);
}

// Zero half of the time, otherwise uniform up to 1. A stream keeps its value from one event or
// synchronization to the next. With a new value for each kernel, all streams would lag by about
// the maximum, and none would overtake another.
double random_share(uint64_t seed, const CUstream_st& stream) {
  const uint64_t bits = mix(mix(mix(mix(seed) + physical_device()) + stream.number) + stream.marks);
  return bits & 1 ? (bits >> 11) * 0x1p-53 : 0;
}

}  // namespace

Seconds launch_delay(const CUstream_st& stream) {
  Delays& chosen = delays();
  std::lock_guard lock(chosen.mutex);
  const bool is_side_stream = !stream.is_default && &stream != chosen.main_stream;
  return Seconds(chosen.random_s * random_share(chosen.seed, stream) +
                 (is_side_stream ? chosen.side_streams_s : 0));
}

void count_synchronization() { ++synchronizations; }

}  // namespace emulator

using namespace emulator;

extern "C" {

cudaError_t emulator_busy(cudaStream_t stream, double seconds) {
  return launch(stream, [=] { std::this_thread::sleep_for(Seconds(seconds)); });
}

cudaError_t emulator_fault(cudaStream_t stream, cudaError_t error) {
  return launch(stream, [=] { set_sticky_error(error); });
}

// Launches a kernel that ends when emulator_release() gets the result, or after `seconds`.
Mark* emulator_hold(cudaStream_t stream, double seconds) {
  auto* gate = new Mark;
  launch(stream, [=] {
    std::unique_lock lock(gate->mutex);
    gate->changed.wait_for(lock, Seconds(seconds), [&] { return gate->passed.load(); });
  });
  return gate;
}

void emulator_release(Mark* gate) { gate->pass(); }

// Sets the seed and the longest random delay, and returns the previous ones in their place.
void emulator_exchange_random_delays(uint64_t* seed, double* seconds) {
  std::lock_guard lock(delays().mutex);
  std::swap(delays().seed, *seed);
  std::swap(delays().random_s, *seconds);
}

void emulator_delay_side_streams(cudaStream_t main_stream, double seconds) {
  std::lock_guard lock(delays().mutex);
  delays().main_stream = main_stream;
  delays().side_streams_s = seconds;
}

uint64_t emulator_synchronizations() { return synchronizations; }

}  // extern "C"
