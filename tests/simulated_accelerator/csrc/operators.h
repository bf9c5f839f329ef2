// The kernel behind every ATen operator: check the devices, report the cost, and compute on the CPU.
#pragma once

#include "costs.h"
#include "cpu_kernels.h"
#include "runtime.h"

namespace sim {

// Translates the arguments of one call for a CPU kernel. Raises an error where CUDA would reject their devices.
class CpuArguments {
 public:
  Stack stack;
  optional<Device> device;

  CpuArguments(const c10::FunctionSchema& schema, const Arguments& arguments) : name_(schema.name()) {
    for (size_t index = 0; index < arguments.size(); ++index) {
      stack.push_back(translate(schema.arguments()[index], arguments[index]));
    }
  }

  // A kernel that resizes an `out` argument changes only its alias.
  void update_resized_outputs() {
    for (const auto& [tensor, alias] : written_) {
      if (tensor.sizes() != alias.sizes() || tensor.storage().data() != alias.storage().data()) {
        Tensor values = alias.clone();
        set_geometry(tensor, alias.sizes(), alias.strides(), tensor.storage_offset());
        cpu_alias(tensor).copy_(values);
      }
    }
  }

 private:
  IValue translate(const c10::Argument& parameter, const IValue& value) {
    if (value.isDevice()) {
      device = value.toDevice();
      return Device(c10::kCPU);
    }
    if (value.isGenerator()) {
      auto generator = value.toGenerator();
      TORCH_CHECK(generator.device().type() == kSim, "Expected a 'sim' device type for generator but found 'cpu'");
      return at::detail::createCPUGenerator(generator.get<Generator>()->random64());
    }
    bool is_written = parameter.alias_info() && parameter.alias_info()->isWrite();
    bool is_index = value.isList() && parameter.name() == "indices";
    return map_tensors(value, [&](const Tensor& tensor) {
      bool is_scalar = tensor.dim() == 0 && !is_written && !value.isList();
      if (tensor.is_cpu() && (is_index || is_scalar)) {
        return tensor;
      }
      TORCH_CHECK(is_on_device(tensor) && (!device || *device == tensor.device()),
                  "Expected all tensors to be on the same device, but argument ", parameter.name(), " of ", name_,
                  " is on ", tensor.device());
      device = tensor.device();
      // Kernels detect in-place calls by identity, so a repeated tensor gets the same alias.
      Tensor alias = aliases_.try_emplace(tensor.unsafeGetTensorImpl(), cpu_alias(tensor)).first->second;
      if (is_written) {
        written_.emplace_back(tensor, alias);
      }
      return alias;
    });
  }

  std::string name_;
  std::map<c10::TensorImpl*, Tensor> aliases_;
  std::vector<std::pair<Tensor, Tensor>> written_;
};

// Returns the argument that an in-place or `out` operator returns as `result`.
inline IValue find_returned_argument(const c10::FunctionSchema& schema, const Arguments& arguments,
                                     const c10::Argument& result) {
  for (size_t index = 0; index < arguments.size(); ++index) {
    const auto* alias = schema.arguments()[index].alias_info();
    if (alias && *alias == *result.alias_info()) {
      return arguments[index];
    }
  }
  TORCH_INTERNAL_ASSERT(false, schema.name(), " returns an alias of no argument");
}

inline void run_operator(const OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  std::string name = schema.name().substr(std::strlen("aten::"));
  Arguments arguments = torch::jit::pop(*stack, schema.arguments().size());
  CpuArguments cpu(schema, arguments);

  for (size_t remaining = count_launches(name, arguments); remaining > 0; --remaining) {
    report("operator", name);
  }
  if (blocks_host(name, arguments)) {
    wait_for_device(name);
  }

  c10::OptionalDeviceGuard guard(cpu.device);
  at::AutoDispatchBelowADInplaceOrView below_autograd;
  compute(name, op, cpu.stack);
  cpu.update_resized_outputs();
  for (size_t index = 0; index < schema.returns().size(); ++index) {
    const auto& result = schema.returns()[index];
    stack->push_back(result.alias_info() ? find_returned_argument(schema, arguments, result)
                                         : map_tensors(cpu.stack[index], to_device));
  }
}

// A view changes only metadata, so its CPU kernel accepts device tensors, and nothing is launched.
inline void run_view(const OperatorHandle& op, Stack* stack) {
  op.callBoxedForDispatchKey(c10::DispatchKey::CPU, *stack);
}

// `_foreach_copy_` also copies between host and device, but then one tensor at a time.
inline void run_foreach_copy(const OperatorHandle& op, Stack* stack) {
  auto arguments = torch::jit::last(*stack, op.schema().arguments().size());
  auto destinations = arguments[0].toTensorVector();
  auto sources = arguments[1].toTensorVector();
  if (std::ranges::all_of(destinations, is_on_device) && std::ranges::all_of(sources, is_on_device)) {
    run_operator(op, stack);
  } else {
    call_cpu(op, *stack);
  }
}

}  // namespace sim
