// Copies between host and device. A non-blocking copy finishes as late as CUDA allows: when the host waits for it.
#pragma once

#include <ATen/core/LegacyTypeDispatch.h>

#include <list>
#include <string_view>

#include "tensors.h"
#include "trace.h"

namespace sim {

// The unfinished copies of all streams, in the order in which they were issued.
class CopyQueue {
 public:
  // The number of copies issued so far, which is what an event records.
  std::atomic<size_t> issued = 0;

  // The destination holds poison until the copy finishes.
  void copy_to_host(const Tensor& source, const Tensor& host) {
    Tensor result = host.new_empty(host.sizes()).copy_(cpu_alias(source));
    std::lock_guard lock(mutex_);
    for (Copy& earlier : pending_) {
      if (!earlier.is_to_host && earlier.overlaps(host)) {
        earlier.content.clear();  // The device overwrites this source only after it has read it.
      }
    }
    push(host, result, /*is_to_host=*/true);
    poison(host.data_ptr(), host.nbytes());
  }

  // The source must not change until the copy finishes.
  void copy_to_device(const Tensor& host, const Tensor& destination) {
    finish(last_write_to(host));
    cpu_alias(destination).copy_(host);
    std::lock_guard lock(mutex_);
    push(host, host, /*is_to_host=*/false);
  }

  // Finishes the first `count` copies that were ever issued.
  void finish(size_t count) {
    std::list<Copy> finished;  // Freeing a storage can take the GIL, so this list must outlive the lock.
    std::lock_guard lock(mutex_);
    while (!pending_.empty() && pending_.front().number <= count) {
      finished.splice(finished.end(), pending_, pending_.begin());
      const Copy& copy = finished.back();
      if (copy.is_to_host) {
        std::memcpy(copy.address, copy.content.data(), copy.content.size());
      } else {
        TORCH_CHECK(copy.content == std::string_view(copy.address, copy.content.size()),
                    "pinned memory changed during a non-blocking copy to the device");
      }
    }
  }

 private:
  struct Copy {
    size_t number;
    bool is_to_host;
    Tensor owner;
    char* address;
    std::string content;

    bool overlaps(const Tensor& host) const {
      auto* start = static_cast<char*>(host.data_ptr());
      return start < address + content.size() && address < start + host.nbytes();
    }
  };

  void push(const Tensor& host, const Tensor& content, bool is_to_host) {
    Tensor owner = with_storage(host, host.storage(), c10::DispatchKey::CPU);
    std::string bytes(static_cast<char*>(content.data_ptr()), content.nbytes());
    pending_.push_back({++issued, is_to_host, owner, static_cast<char*>(host.data_ptr()), std::move(bytes)});
  }

  size_t last_write_to(const Tensor& host) {
    std::lock_guard lock(mutex_);
    size_t number = 0;
    for (const Copy& copy : pending_) {
      if (copy.is_to_host && copy.overlaps(host)) {
        number = copy.number;
      }
    }
    return number;
  }

  std::mutex mutex_;
  std::list<Copy> pending_;
};

inline CopyQueue& copy_queue = *new CopyQueue;

// Marks a point at which the host would block until a GPU has caught up.
inline void wait_for_device(const std::string& reason, size_t copies = SIZE_MAX) {
  report("wait", reason);
  copy_queue.finish(copies);
}

inline Tensor copy_from(const Tensor& source, const Tensor& destination, bool non_blocking) {
  if (destination.numel() == 0) {
    return destination;
  }
  report("operator", "copy_");
  at::AutoDispatchBelowADInplaceOrView below_autograd;
  bool is_to_host = !is_on_device(destination);
  const Tensor& host = is_to_host ? destination : source;
  if (is_on_device(host)) {
    cpu_alias(destination).copy_(cpu_alias(source));
  } else if (!non_blocking || !host.is_contiguous() || !pinned_heap.contains(host.data_ptr())) {
    wait_for_device(is_to_host ? "copy to host" : "copy to device");
    cpu_alias(destination).copy_(cpu_alias(source));
  } else if (is_to_host) {
    copy_queue.copy_to_host(source, destination);
  } else {
    copy_queue.copy_to_device(source, destination);
  }
  return destination;
}

}  // namespace sim
