// Reports what the device does to tracing.py.
#pragma once

#include <atomic>
#include <string>

namespace sim {

using Listener = void (*)(const char* kind, const char* name);

inline std::atomic<Listener> listener = nullptr;

// The listener takes the GIL, so the caller must hold no mutex.
inline void report(const char* kind, const std::string& name) {
  if (Listener current = listener) {
    current(kind, name.c_str());
  }
}

}  // namespace sim
