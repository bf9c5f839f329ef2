// The stand-in for NCCL: checks a collective's tensors as NCCL does, and passes their CPU aliases to gloo.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include "tensors.h"
#include "trace.h"

namespace sim {

inline Tensor collective_operand(const Tensor& tensor) {
  TORCH_CHECK(is_on_device(tensor), "all tensors of a collective must be on the device, got ", tensor.device());
  TORCH_CHECK(tensor.is_contiguous(), "the tensors of a collective must be contiguous");
  TORCH_CHECK(tensor.scalar_type() != c10::kShort, "collectives do not support int16");
  return cpu_alias(tensor);
}

// Runs before c10d's kernel. The dispatch keys stay those of the device, so c10d selects the device's backend.
inline void run_collective(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  if (keys.has_backend(c10::BackendComponent::PrivateUse1Bit)) {
    report("collective", op.schema().name().substr(std::strlen("c10d::")));
    for (auto argument = stack->end() - op.schema().arguments().size(); argument != stack->end(); ++argument) {
      *argument = map_tensors(*argument, collective_operand);
    }
  }
  c10::DispatchKeySet later(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
  op.redispatchBoxed(keys & later, stack);
}

}  // namespace sim
