// What an operator costs with CUDA: how many launches it counts as, and whether the host waits for it.
#pragma once

#include <set>

#include "tensors.h"

namespace sim {

using Arguments = std::vector<IValue>;

// A mask must be counted first, and indices in host memory must be copied.
inline bool has_blocking_index(const IValue& indices) {
  for (const IValue& index : indices.toListRef()) {
    if (index.isTensor() && index.toTensor().defined()) {
      if (!is_on_device(index.toTensor()) || index.toTensor().scalar_type() == c10::kBool) {
        return true;
      }
    }
  }
  return false;
}

inline bool blocks_host(const std::string& name, const Arguments& arguments) {
  // The host needs the result of these operators, or its size.
  static const std::set<std::string> always = {
      "_local_scalar_dense", "equal",    "nonzero",    "masked_select",      "bincount",
      "_unique",             "_unique2", "unique_dim", "unique_consecutive",
  };
  if (name == "repeat_interleave") {
    const IValue& output_size = arguments.back();
    return output_size.isNone();
  }
  if (name == "index" || name == "_index_put_impl_") {
    return has_blocking_index(arguments[1]);
  }
  if (name == "_grouped_mm") {  // Other dtypes loop over the groups on the host.
    return arguments[0].toTensor().scalar_type() != c10::kBFloat16;
  }
  return always.contains(name);
}

// A foreach operator is fused only if each list has dense tensors of one dtype.
inline size_t count_launches(const std::string& name, const Arguments& arguments) {
  if (!name.starts_with("_foreach_")) {
    return 1;
  }
  for (const IValue& argument : arguments) {
    if (!argument.isTensorList()) {
      continue;
    }
    auto tensors = argument.toTensorVector();
    for (const Tensor& tensor : tensors) {
      if (tensor.dtype() != tensors[0].dtype() || !tensor.is_non_overlapping_and_dense()) {
        return tensors.size();
      }
    }
  }
  return 1;
}

}  // namespace sim
