// Which device a thread uses, and which one its process may use.
#pragma once

#include <c10/core/Device.h>

#include <atomic>

namespace sim {

constexpr auto kSim = c10::DeviceType::PrivateUse1;
constexpr c10::DeviceIndex kDeviceCount = 8;

// As with CUDA, a new thread starts on device 0, whatever its parent has selected.
inline thread_local c10::DeviceIndex current_index = 0;

// The device of this rank, or -1 if the process may use all devices.
inline std::atomic<int> claimed_index = -1;

inline c10::Device current_device() {
  return c10::Device(kSim, current_index);
}

inline void check_claimed(int index, const char* action) {
  int claimed = claimed_index;
  TORCH_CHECK(claimed < 0 || index == claimed, action, " on sim:", index, ", but this rank uses sim:", claimed);
}

}  // namespace sim
