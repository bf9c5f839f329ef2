// Creates and resizes device tensors, and presents them to CPU kernels.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/ivalue.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>

#include "memory.h"

namespace sim {

using at::Tensor;
using c10::IntArrayRef;
using c10::IValue;
using c10::Storage;
using std::optional;

constexpr auto kSimKey = c10::DispatchKey::PrivateUse1;

inline bool is_on_device(const Tensor& tensor) {
  return tensor.device().type() == kSim;
}

inline Tensor with_storage(const Tensor& like, Storage storage, c10::DispatchKey key) {
  auto tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  return tensor;
}

// Returns a CPU tensor that shares the memory of `tensor` and keeps it alive.
inline Tensor cpu_alias(const Tensor& tensor) {
  if (!is_on_device(tensor)) {
    return tensor;
  }
  auto* owner = new Storage(tensor.storage());
  auto release = [](void* context) { delete static_cast<Storage*>(context); };
  c10::DataPtr data(owner->mutable_data(), owner, release, c10::kCPU);
  Storage storage(Storage::use_byte_size_t(), owner->nbytes(), std::move(data), c10::GetCPUAllocator(),
                  /*resizable=*/true);
  return with_storage(tensor, storage, c10::DispatchKey::CPU);
}

// Copies the result of a CPU kernel to the current device, with the same strides.
inline Tensor to_device(const Tensor& tensor) {
  size_t bytes = tensor.storage().nbytes();
  Storage storage(Storage::use_byte_size_t(), bytes, &device_allocator, /*resizable=*/true);
  if (bytes > 0) {
    std::memcpy(storage.mutable_data(), tensor.storage().data(), bytes);
  }
  return with_storage(tensor, storage, kSimKey);
}

// Applies `function` to the tensors in an operator's argument or result, which may be a nested list.
inline IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor() && value.toTensor().defined()) {
    return function(value.toTensor());
  }
  if (!value.isList()) {
    return value;
  }
  auto list = value.toList().copy();
  for (size_t index = 0; index < list.size(); ++index) {
    list.set(index, map_tensors(list.get(index), function));
  }
  return list;
}

inline void resize_storage(const Storage& storage, size_t bytes) {
  c10::DeviceGuard guard(storage.device());
  auto data = device_allocator.allocate(bytes);
  if (size_t kept_bytes = std::min(bytes, storage.nbytes())) {
    std::memcpy(data.get(), storage.data(), kept_bytes);
  }
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(bytes);
}

// Sets a tensor's geometry, and grows its storage if necessary. Without strides, the tensor becomes contiguous.
inline void set_geometry(const Tensor& tensor, IntArrayRef sizes, IntArrayRef strides, int64_t offset) {
  auto* impl = tensor.unsafeGetTensorImpl();
  if (strides.empty()) {
    impl->set_sizes_contiguous(sizes);
  } else {
    impl->set_sizes_and_strides(sizes, strides);
  }
  impl->set_storage_offset(offset);
  size_t bytes = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), offset);
  if (bytes > tensor.storage().nbytes()) {
    resize_storage(tensor.storage(), bytes);
  }
}

inline Tensor empty(IntArrayRef sizes, optional<c10::ScalarType> dtype, optional<c10::Layout>,
                    optional<c10::Device> device, optional<bool> pin_memory, optional<c10::MemoryFormat> format) {
  TORCH_CHECK(!pin_memory.value_or(false), "Only dense CPU tensors can be pinned");
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(sizes, &device_allocator, c10::DispatchKeySet(kSimKey),
                                   c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(IntArrayRef sizes, IntArrayRef strides, optional<c10::ScalarType> dtype,
                            optional<c10::Layout>, optional<c10::Device> device, optional<bool> pin_memory) {
  TORCH_CHECK(!pin_memory.value_or(false), "Only dense CPU tensors can be pinned");
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(sizes, strides, &device_allocator, c10::DispatchKeySet(kSimKey),
                                           c10::dtype_or_default(dtype));
}

inline const Tensor& resize(const Tensor& tensor, IntArrayRef sizes, optional<c10::MemoryFormat>) {
  if (tensor.sizes() != sizes) {
    set_geometry(tensor, sizes, {}, tensor.storage_offset());
  }
  return tensor;
}

inline Tensor& set_storage(Tensor& tensor, Storage storage, int64_t offset, IntArrayRef sizes, IntArrayRef strides) {
  TORCH_CHECK(storage.device() == tensor.device(), "a tensor on ", tensor.device(), " cannot use a storage on ",
              storage.device());
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(std::move(storage));
  set_geometry(tensor, sizes, strides, offset);
  return tensor;
}

// Allows `tensor.data = other` between the CPU and the device, as for CUDA.
inline bool can_assign_data(const Tensor& tensor, const Tensor& other) {
  return !tensor.is_meta() && !other.is_meta();
}

}  // namespace sim
