// The interfaces through which torch selects devices and uses streams, events and generators.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "copies.h"

namespace sim {

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

// Operators run immediately, so a stream is only a number. An event holds the number of copies issued before it.
class Guard : public c10::impl::DeviceGuardImplInterface {
 public:
  c10::DeviceType type() const override { return kSim; }
  DeviceIndex deviceCount() const noexcept override { return kDeviceCount; }
  Device getDevice() const override { return current_device(); }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }

  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) {
      current_index = device.index();
    }
  }

  Device exchangeDevice(Device device) const override {
    Device previous = current_device();
    setDevice(device);
    return previous;
  }

  Stream getStream(Device device) const override { return make_stream(device, current_stream_); }
  Stream getDefaultStream(Device device) const override { return make_stream(device, 0); }
  Stream getNewStream(Device device, int) const override { return make_stream(device, ++last_stream_); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }

  Stream exchangeStream(Stream stream) const override {
    return make_stream(stream.device(), std::exchange(current_stream_, stream.id()));
  }

  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    check_claimed(stream.device_index(), "an event was recorded");
    destroyEvent(*event, stream.device_index());
    *event = new size_t(copy_queue.issued);
  }

  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<size_t*>(event); }
  void block(void*, const Stream&) const override {}
  double elapsedTime(void*, void*, DeviceIndex) const override { return kElapsedMs; }

  bool queryEvent(void* event) const override {
    copy_queue.finish(copies_before(event));
    return true;
  }

  bool queryStream(const Stream&) const override {
    copy_queue.finish(copy_queue.issued);
    return true;
  }

  void synchronizeEvent(void* event) const override { wait_for_device("event", copies_before(event)); }
  void synchronizeStream(const Stream&) const override { wait_for_device("stream"); }
  void synchronizeDevice(DeviceIndex) const override { wait_for_device("device"); }

 private:
  static constexpr double kElapsedMs = 1;  // Time is not simulated.
  static inline thread_local c10::StreamId current_stream_ = 0;
  static inline std::atomic<c10::StreamId> last_stream_ = 0;

  static size_t copies_before(void* event) { return event ? *static_cast<size_t*>(event) : 0; }

  static Stream make_stream(Device device, c10::StreamId id) {
    return Stream(Stream::UNSAFE, device.has_index() ? device : current_device(), id);
  }
};

struct Generator : at::CPUGeneratorImpl {
  explicit Generator(DeviceIndex index) { device_ = Device(kSim, index); }
};

struct Hooks : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex index) const override { return index == std::max<int>(claimed_index, 0); }
  bool isPinnedPtr(const void* data) const override { return pinned_heap.contains(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  at::Generator getNewGenerator(DeviceIndex index) const override { return at::make_generator<Generator>(index); }
  void resizePrivateUse1Bytes(const Storage& storage, size_t bytes) const override { resize_storage(storage, bytes); }
};

}  // namespace sim
