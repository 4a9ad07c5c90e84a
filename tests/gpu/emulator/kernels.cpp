// Replaces ATen's CUDA kernels: each runs its CPU kernel later, in the current stream's thread.
//
// A launch has to return its results' shapes at once. They come from a trial run on made-up data.
// Operators whose shapes or results depend on the data wait for the stream, as they do on a GPU.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <c10/cuda/CUDAGuard.h>
#include <unistd.h>

#include <set>

#include "emulator.h"

namespace {

using at::Tensor;
using c10::IValue;
using c10::OperatorHandle;
using emulator::host_address;
using Stack = std::vector<IValue>;
using TensorMap = std::function<Tensor(const Tensor&)>;

// ---- Arguments

// The value with each of its tensors replaced.
IValue map_tensors(const IValue& value, const TensorMap& replace) {
  if (value.isTensor())
    return value.toTensor().defined() ? IValue(replace(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& element : value.toListRef()) list.push_back(map_tensors(element, replace));
  return list;
}

void collect_tensors(const IValue& value, std::vector<Tensor>& found) {
  map_tensors(value, [&](const Tensor& tensor) { return found.emplace_back(tensor); });
}

// A CPU tensor over a CUDA tensor's memory. It doesn't keep that memory allocated, so a missing
// record_stream corrupts data here too. A CPU tensor is copied, as a kernel's arguments are.
Tensor host_view(const Tensor& tensor) {
  if (!tensor.is_cuda())
    return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
  c10::DataPtr data(host_address(tensor.storage().data()), c10::kCPU);
  c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(), std::move(data),
                       nullptr, false);
  Tensor view = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(),
                                                    tensor.storage_offset());
  return view;
}

enum class TrialData { kZeros, kOnes, kReal };

// A CPU tensor with a CUDA tensor's layout, and memory of its own.
Tensor trial_tensor(const Tensor& tensor, TrialData data) {
  if (!tensor.is_cuda()) return host_view(tensor);
  Tensor copy = at::empty_strided(tensor.sizes(), tensor.strides(),
                                  at::TensorOptions().dtype(tensor.dtype()));
  const size_t bytes = copy.storage().nbytes();
  if (bytes == 0) return copy;
  if (data == TrialData::kReal) {
    memcpy(copy.data_ptr(), host_address(tensor.const_data_ptr()), bytes);
  } else {
    memset(copy.data_ptr(), 0, bytes);
    if (data == TrialData::kOnes) copy.fill_(1);
  }
  return copy;
}

Stack cpu_arguments(const Stack& arguments, const TensorMap& replace) {
  Stack converted;
  for (const IValue& argument : arguments) {
    converted.push_back(argument.isDevice() ? IValue(c10::Device(c10::kCPU))
                                            : map_tensors(argument, replace));
  }
  return converted;
}

// ---- Random numbers

// Advances the CUDA generator as a kernel would, so that saving and restoring its state matters.
std::optional<at::PhiloxCudaState> draw_random_state(const OperatorHandle& op,
                                                     const Stack& arguments, c10::Device device) {
  const auto index = op.schema().argumentIndexWithName("generator");
  if (!index) return std::nullopt;
  const IValue& given = arguments[*index];
  at::Generator generator = given.isGenerator()
                                ? given.toGenerator()
                                : at::cuda::detail::getDefaultCUDAGenerator(device.index());
  TORCH_CHECK(generator.device().is_cuda(),
              "Expected a 'cuda' device type for generator but found '", generator.device().type(),
              "'");
  std::lock_guard lock(generator.mutex());
  return generator.get<at::CUDAGeneratorImpl>()->philox_cuda_state(4);
}

// In a graph the seed and offset are in device memory, where torch puts them before each replay.
uint64_t cpu_seed(const at::PhiloxCudaState& state) {
  const auto read = [](const int64_t* pointer) {
    return *reinterpret_cast<uint64_t*>(host_address(pointer));
  };
  const uint64_t seed = state.captured_ ? read(state.seed_.ptr) : state.seed_.val;
  const uint64_t offset =
      state.captured_ ? read(state.offset_.ptr) + state.offset_intragraph_ : state.offset_.val;
  return seed * 0x9E3779B97F4A7C15 + offset;
}

// ---- Running an operator

Stack call_on_cpu(const OperatorHandle& op, Stack stack, uint64_t seed) {
  if (const auto index = op.schema().argumentIndexWithName("generator")) {
    stack[*index] = at::detail::createCPUGenerator(seed);
  }
  at::AutoDispatchBelowADInplaceOrView no_autograd;
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  return stack;
}

bool is_indexing(const OperatorHandle& op) {
  return op.schema().name() == "aten::index" || op.schema().name() == "aten::_index_put_impl_";
}

// The operator's GPU. As with real kernels, only scalars and indices may be on the CPU.
c10::Device common_device(const OperatorHandle& op, const std::vector<Tensor>& tensors) {
  const auto first =
      std::ranges::find_if(tensors, [](const Tensor& tensor) { return tensor.is_cuda(); });
  const c10::Device device = first != tensors.end()
                                 ? first->device()
                                 : c10::Device(c10::kCUDA, c10::cuda::current_device());
  if (op.schema().name() == "aten::copy_") return device;
  for (const Tensor& tensor : tensors) {
    TORCH_CHECK(
        tensor.device() == device || (tensor.is_cpu() && (is_indexing(op) || tensor.dim() == 0)),
        "Expected all tensors to be on the same device, but found ", device, " and ",
        tensor.device(), " in ", op.schema().name());
  }
  return device;
}

bool synchronizes(const OperatorHandle& op, const std::vector<Tensor>& tensors) {
  if (!is_indexing(op))
    return op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
  // A mask among the indices has to be counted first. The first tensor is the one that is indexed.
  return std::any_of(tensors.begin() + 1, tensors.end(),
                     [](const Tensor& tensor) { return tensor.scalar_type() == at::kBool; });
}

struct Trial {
  Stack arguments;
  Stack results;
};

Trial run_trial(const OperatorHandle& op, const Stack& arguments, TrialData data) {
  Stack inputs =
      cpu_arguments(arguments, [&](const Tensor& tensor) { return trial_tensor(tensor, data); });
  return {inputs, call_on_cpu(op, inputs, 0)};
}

Trial find_shapes(const OperatorHandle& op, const Stack& arguments, bool needs_data,
                  cudaStream_t stream) {
  if (op.schema().name() == "aten::_assert_async") return {};  // it fails in the stream, not here
  if (needs_data) {
    c10::cuda::stream_synchronize(stream);
    return run_trial(op, arguments, TrialData::kReal);
  }
  for (TrialData data : {TrialData::kZeros, TrialData::kOnes}) {
    try {
      return run_trial(op, arguments, data);
    } catch (const c10::Error&) {
      // The operator may only dislike the made-up data, as an integer division does zeros.
    }
  }
  C10_CUDA_CHECK(emulator::drain(stream));
  return run_trial(op, arguments, TrialData::kReal);
}

void resize_out_arguments(const OperatorHandle& op, const Stack& arguments, const Trial& trial) {
  for (size_t i = 0; i < arguments.size(); ++i) {
    if (!op.schema().arguments()[i].is_out() || !arguments[i].isTensor()) continue;
    const auto sizes = trial.arguments[i].toTensor().sizes();
    if (arguments[i].toTensor().sizes() != sizes) arguments[i].toTensor().resize_(sizes);
  }
}

// The argument that an in-place or out= operator returns as this result, or null.
const IValue* returned_argument(const OperatorHandle& op, const Stack& arguments, size_t result) {
  const auto* alias = op.schema().returns()[result].alias_info();
  for (size_t i = 0; alias && i < arguments.size(); ++i) {
    const auto* candidate = op.schema().arguments()[i].alias_info();
    if (candidate && *candidate == *alias) return &arguments[i];
  }
  return nullptr;
}

// torch's static objects are destroyed at exit, so no kernel may run from then on.
std::atomic<bool> exiting{false};
std::atomic<int> running_kernels{0};
std::atomic<pid_t> launching_process{0};

void stop_kernels() {
  exiting = true;
  while (launching_process == getpid() && running_kernels > 0) usleep(1000);
}

// What runs in the stream.
struct Kernel {
  OperatorHandle op;
  Stack arguments;
  std::optional<at::PhiloxCudaState> random_state;
  std::vector<std::vector<Tensor>> outputs;  // the new tensors of each result

  void compute() const {
    const Stack results = call_on_cpu(op, arguments, random_state ? cpu_seed(*random_state) : 0);
    at::AutoDispatchBelowADInplaceOrView no_autograd;
    for (size_t result = 0; result < outputs.size(); ++result) {
      std::vector<Tensor> computed;
      collect_tensors(results[result], computed);
      for (size_t i = 0; i < outputs[result].size(); ++i) outputs[result][i].copy_(computed[i]);
    }
  }

  void operator()() const {
    ++running_kernels;
    try {
      if (!exiting) compute();
    } catch (const c10::Error& error) {  // a device-side assertion, such as an index out of range
      fprintf(stderr, "emulated GPU: %s: %s\n", op.schema().name().c_str(),
              error.what_without_backtrace());
      emulator::set_sticky_error(cudaErrorAssert);
    }
    --running_kernels;
  }
};

void launch_operator(const OperatorHandle& op, Stack* stack) {
  const Stack arguments(stack->end() - op.schema().arguments().size(), stack->end());
  stack->resize(stack->size() - arguments.size());
  std::vector<Tensor> tensors;
  for (const IValue& argument : arguments) collect_tensors(argument, tensors);
  const c10::Device device = common_device(op, tensors);
  c10::cuda::CUDAGuard guard(device);
  C10_CUDA_CHECK(cudaGetLastError());
  cudaStream_t stream = c10::cuda::getCurrentCUDAStream();

  const Trial trial = find_shapes(op, arguments, synchronizes(op, tensors), stream);
  resize_out_arguments(op, arguments, trial);
  Kernel kernel{
      op, cpu_arguments(arguments, host_view), draw_random_state(op, arguments, device), {}};
  for (size_t result = 0; result < trial.results.size(); ++result) {
    std::vector<Tensor>& outputs = kernel.outputs.emplace_back();
    if (const IValue* argument = returned_argument(op, arguments, result)) {
      stack->push_back(*argument);
      continue;
    }
    stack->push_back(map_tensors(trial.results[result], [&](const Tensor& shape) {
      Tensor output =
          at::empty_strided(shape.sizes(), shape.strides(), shape.options().device(device));
      outputs.push_back(host_view(output));
      return output;
    }));
  }
  if (!launching_process) launching_process = getpid();
  C10_CUDA_CHECK(emulator::launch(stream, std::move(kernel)));
}

// A copy to or from the host takes torch's own path, down to cudaMemcpyAsync.
void launch_copy(const OperatorHandle& op, Stack* stack) {
  const auto arguments = stack->end() - 3;
  Tensor target = arguments[0].toTensor();
  const Tensor source = arguments[1].toTensor();
  if (target.is_cuda() && source.is_cuda()) return launch_operator(op, stack);
  at::native::copy_(target, source, arguments[2].toBool());
  stack->resize(stack->size() - 2);  // the target stays, as the result
}

// ---- Registration

bool needs_replacement(const OperatorHandle& op) {
  // These launch no kernel, except for native_dropout, which emulated_torch.py replaces.
  static const std::set<std::string> kept = {"aten::_efficientzerotensor",
                                             "aten::_local_scalar_dense",
                                             "aten::empty",
                                             "aten::empty_strided",
                                             "aten::is_pinned",
                                             "aten::is_set_to",
                                             "aten::native_dropout",
                                             "aten::record_stream",
                                             "aten::resize_",
                                             "aten::set_"};
  const std::string& name = op.schema().name();
  const auto& returns = op.schema().returns();
  const bool is_view =
      !returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite();
  return name.starts_with("aten::") && !kept.contains(name) && !is_view &&
         op.hasKernelForDispatchKey(c10::DispatchKey::CUDA) &&
         op.hasComputedKernelForDispatchKey(c10::DispatchKey::CPU);
}

struct IgnoreWarnings : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

extern "C" void emulator_replace_kernels() {
  IgnoreWarnings ignore;  // torch warns of every kernel that is overridden
  c10::WarningUtils::WarningHandlerGuard guard(&ignore);
  auto& dispatcher = c10::Dispatcher::singleton();
  auto& registrations = *new std::vector<c10::RegistrationHandleRAII>;
  for (const auto& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    const bool is_copy = name.name == "aten::copy_" && name.overload_name.empty();
    if (!op || !(is_copy || needs_replacement(*op))) continue;
    auto kernel = is_copy ? c10::KernelFunction::makeFromBoxedFunction<&launch_copy>()
                          : c10::KernelFunction::makeFromBoxedFunction<&launch_operator>();
    registrations.push_back(dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel),
                                                    std::nullopt, nullptr, "GPU emulator"));
  }
  atexit(stop_kernels);
}
