// Replaces ATen's CUDA kernels: each runs its CPU kernel later, in the current stream's thread.
// The shapes of the results come from a trial on zeros; operators whose results depend on the data
// wait for the stream, as they do on a GPU.
#include <ATen/Context.h>
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/copy_native.h>
#include <ATen/ops/empty_strided.h>
#include <c10/cuda/CUDAGuard.h>

#include <set>

#include "emulator.h"

namespace {
using at::Tensor;
using c10::IValue;
using Stack = std::vector<IValue>;

template <class Change> IValue mapped(const IValue& value, Change change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const auto& one : value.toListRef()) list.push_back(mapped(one, change));
  return list;
}
void flatten(const IValue& value, std::vector<Tensor>& found) {
  mapped(value, [&](const Tensor& tensor) { return found.push_back(tensor), tensor; });
}
// It does not keep the memory alive: a missing record_stream corrupts data here too.
Tensor alias(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
  c10::DataPtr data(emulator::host(tensor.storage().data()), c10::kCPU);
  c10::Storage storage(c10::Storage::use_byte_size_t(), tensor.storage().nbytes(), std::move(data), nullptr, false);
  auto made = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), tensor.dtype());
  made.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return made;
}
Tensor stand_in(const Tensor& tensor, bool with_data) {
  if (!tensor.is_cuda()) return alias(tensor);
  auto made = at::empty_strided(tensor.sizes(), tensor.strides(), at::TensorOptions().dtype(tensor.dtype()));
  if (size_t bytes = made.storage().nbytes())
    with_data ? memcpy(made.data_ptr(), emulator::host(tensor.const_data_ptr()), bytes) : memset(made.data_ptr(), 0, bytes);
  return made;
}
template <class Change> Stack on_cpu(const c10::OperatorHandle& op, const Stack& arguments, uint64_t seed, Change change) {
  Stack made;
  for (size_t i = 0; i < arguments.size(); ++i) {
    if (op.schema().arguments()[i].name() == "generator") made.emplace_back(at::detail::createCPUGenerator(seed));
    else made.push_back(arguments[i].isDevice() ? IValue(c10::Device(c10::kCPU)) : mapped(arguments[i], change));
  }
  return made;
}
void call(const c10::OperatorHandle& op, Stack& stack) {
  at::AutoDispatchBelowADInplaceOrView below;
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
}
uint64_t draw_seed(const c10::OperatorHandle& op, const Stack& arguments, c10::Device device) {
  auto place = op.schema().argumentIndexWithName("generator");
  if (!place) return 0;
  auto generator = arguments[*place].isGenerator() ? arguments[*place].toGenerator() : at::globalContext().defaultGenerator(device);
  generator.set_offset(generator.get_offset() + 4);
  return generator.current_seed() * 0x9E3779B97F4A7C15 + generator.get_offset();
}

void launch(const c10::OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  Stack arguments(stack->end() - schema.arguments().size(), stack->end());
  stack->resize(stack->size() - arguments.size());
  std::vector<Tensor> tensors;
  for (const auto& argument : arguments) flatten(argument, tensors);
  auto first = std::find_if(tensors.begin(), tensors.end(), [](auto& t) { return t.is_cuda(); });
  c10::Device device = first != tensors.end() ? first->device() : c10::Device(c10::kCUDA, c10::cuda::current_device());
  const bool indexes = schema.name() == "aten::index" || schema.name() == "aten::_index_put_impl_";
  bool waits = op.hasTag(at::Tag::data_dependent_output) || (op.hasTag(at::Tag::dynamic_output_shape) && !indexes);
  for (const auto& tensor : tensors) {
    TORCH_CHECK(tensor.device() == device || (tensor.is_cpu() && (indexes || !tensor.dim())) || schema.name() == "aten::copy_",
                "Expected all tensors to be on the same device, but found ", device, " and ", tensor.device(), " in ", schema.name());
    waits |= indexes && tensor.scalar_type() == at::kBool;
  }
  c10::cuda::CUDAGuard guard(device);
  C10_CUDA_CHECK(cudaGetLastError());
  cudaStream_t stream = c10::cuda::getCurrentCUDAStream();
  const uint64_t seed = draw_seed(op, arguments, device);

  Stack tried, results;
  for (;; waits = true) {
    if (waits) c10::cuda::stream_synchronize(stream);
    results = tried = on_cpu(op, arguments, seed, [&](const Tensor& t) { return stand_in(t, waits); });
    try { call(op, results); break; } catch (const c10::Error&) { if (waits) throw; }
  }
  for (size_t i = 0; i < arguments.size(); ++i)  // out= arguments take the shape of the result
    if (schema.arguments()[i].is_out() && arguments[i].isTensor() && arguments[i].toTensor().sizes() != tried[i].toTensor().sizes())
      arguments[i].toTensor().resize_(tried[i].toTensor().sizes());
  std::vector<std::vector<Tensor>> targets(results.size());
  for (size_t r = 0; r < results.size(); ++r) {
    if (const auto* written = schema.returns()[r].alias_info()) {
      for (size_t i = 0; i < arguments.size(); ++i)
        if (const auto* own = schema.arguments()[i].alias_info(); own && *own == *written) stack->push_back(arguments[i]);
      continue;
    }
    stack->push_back(mapped(results[r], [&](const Tensor& t) {
      auto made = at::empty_strided(t.sizes(), t.strides(), t.options().device(device));
      return targets[r].push_back(alias(made)), made;
    }));
  }
  emulator::enqueue(stream, [op, targets, real = on_cpu(op, arguments, seed, alias)]() mutable {
    try {
      call(op, real);
      at::AutoDispatchBelowADInplaceOrView below;
      for (size_t r = 0; r < targets.size(); ++r) {
        std::vector<Tensor> sources;
        flatten(real[r], sources);
        for (size_t i = 0; i < targets[r].size(); ++i) targets[r][i].copy_(sources[i]);
      }
    } catch (const c10::Error& error) {
      fprintf(stderr, "emulated GPU: %s: %s\n", op.schema().name().c_str(), error.what_without_backtrace());
      emulator::poison(cudaErrorAssert);
    }
  });
}

void copy(const c10::OperatorHandle& op, Stack* stack) {
  auto arguments = stack->end() - 3;
  Tensor target = arguments[0].toTensor(), source = arguments[1].toTensor();
  if (target.is_cuda() && source.is_cuda()) return launch(op, stack);
  at::native::copy_(target, source, arguments[2].toBool());  // torch's own, down to cudaMemcpyAsync
  stack->resize(stack->size() - 2);
}
struct Silence : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};
}  // namespace

extern "C" int emulator_replace_kernels() {
  static const std::set<std::string> kept = {  // they launch no kernel
      "aten::empty", "aten::empty_strided", "aten::resize_", "aten::set_", "aten::is_set_to", "aten::record_stream",
      "aten::_local_scalar_dense", "aten::_efficientzerotensor", "aten::is_pinned", "aten::native_dropout"};
  auto& dispatcher = c10::Dispatcher::singleton();
  auto& handles = *new std::vector<c10::RegistrationHandleRAII>;
  Silence silence;
  c10::WarningUtils::WarningHandlerGuard quiet(&silence);
  for (const auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(name);
    if (!op || !name.name.starts_with("aten::") || kept.count(name.name)) continue;
    const auto& returns = op->schema().returns();
    const bool is_view = !returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite();
    const bool is_copy = name.name == "aten::copy_" && name.overload_name.empty();
    if (!is_copy && (is_view || !op->hasKernelForDispatchKey(c10::DispatchKey::CUDA) || !op->hasComputedKernelForDispatchKey(c10::DispatchKey::CPU))) continue;
    auto kernel = is_copy ? c10::KernelFunction::makeFromBoxedFunction<&copy>() : c10::KernelFunction::makeFromBoxedFunction<&launch>();
    handles.push_back(dispatcher.registerImpl(name, c10::DispatchKey::CUDA, std::move(kernel), std::nullopt, nullptr, "emulated GPU"));
  }
  return handles.size();
}
