// The allocators of device memory and pinned memory. Both return host memory.
#pragma once

#include <ATen/core/CachingHostAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>

#include <cstring>
#include <map>
#include <mutex>

#include "current_device.h"

namespace sim {

// CUDA's caching allocator aligns blocks and rounds their sizes to this.
constexpr size_t kAlignmentBytes = 512;
// DeepSpeed allocates gigabytes that it never uses. Poisoning all of them would make them resident.
constexpr size_t kMaxPoisonBytes = 1 << 20;

// Fills memory with bytes that read as NaN or -1.
inline void poison(void* data, size_t bytes) {
  std::memset(data, 0xFF, bytes);
}

// The live allocations of one kind of memory.
class Heap {
 public:
  std::atomic<size_t> capacity_bytes = SIZE_MAX;
  std::atomic<size_t> used_bytes = 0;
  std::atomic<size_t> peak_bytes = 0;

  void* allocate(size_t requested_bytes) {
    if (requested_bytes == 0) {
      return nullptr;
    }
    size_t bytes = (requested_bytes + kAlignmentBytes - 1) / kAlignmentBytes * kAlignmentBytes;
    std::lock_guard lock(mutex_);
    TORCH_CHECK_WITH(OutOfMemoryError, used_bytes + bytes <= capacity_bytes, "sim out of memory. Tried to allocate ",
                     bytes, " bytes, with ", used_bytes.load(), " of ", capacity_bytes.load(), " in use.");
    auto* data = static_cast<char*>(std::aligned_alloc(kAlignmentBytes, bytes));
    TORCH_CHECK(data, "the host cannot allocate ", bytes, " bytes for the simulated accelerator");
    poison(data, std::min(bytes, kMaxPoisonBytes));
    sizes_[data] = bytes;
    used_bytes += bytes;
    peak_bytes = std::max<size_t>(peak_bytes, used_bytes);
    return data;
  }

  void release(void* data) {
    std::lock_guard lock(mutex_);
    if (auto block = sizes_.extract(static_cast<char*>(data))) {
      used_bytes -= block.mapped();
      std::free(data);
    }
  }

  bool contains(const void* data) {
    auto* address = static_cast<const char*>(data);
    std::lock_guard lock(mutex_);
    auto next = sizes_.upper_bound(address);
    if (next == sizes_.begin()) {
      return false;
    }
    auto [start, bytes] = *std::prev(next);
    return address < start + bytes;
  }

 private:
  std::mutex mutex_;
  std::map<const char*, size_t> sizes_;
};

// Global objects are never destroyed, because tensors can outlive them at exit.
inline Heap& device_heap = *new Heap;
inline Heap& pinned_heap = *new Heap;

// Also answers the memory queries of `torch.accelerator`. It caches nothing, so reserved equals allocated memory.
struct DeviceAllocator : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    if (bytes > 0) {
      check_claimed(current_index, "memory was allocated");
    }
    void* data = device_heap.allocate(bytes);
    return {data, data, [](void* block) { device_heap.release(block); }, current_device()};
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    auto& total = stats.allocated_bytes[static_cast<size_t>(c10::CachingAllocator::StatType::AGGREGATE)];
    total.current = device_heap.used_bytes;
    total.peak = device_heap.peak_bytes;
    stats.reserved_bytes = stats.allocated_bytes;
    return stats;
  }

  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex) override {
    size_t capacity = device_heap.capacity_bytes;
    return {capacity - std::min<size_t>(capacity, device_heap.used_bytes), capacity};
  }

  void resetPeakStats(c10::DeviceIndex) override { device_heap.peak_bytes = device_heap.used_bytes.load(); }
  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(to, from, bytes); }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, c10::Stream) override {}
  void resetAccumulatedStats(c10::DeviceIndex) override {}
};

struct PinnedAllocator : at::HostAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    void* data = pinned_heap.allocate(bytes);
    return {data, data, [](void* block) { pinned_heap.release(block); }, c10::kCPU};
  }

  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(to, from, bytes); }
  bool record_event(void*, void*, c10::Stream) override { return true; }
  at::HostStats get_stats() override { return {}; }
  void empty_cache() override {}
  void reset_accumulated_stats() override {}
  void reset_peak_stats() override {}
};

inline DeviceAllocator& device_allocator = *new DeviceAllocator;
inline PinnedAllocator& pinned_allocator = *new PinnedAllocator;

}  // namespace sim
