// The environment variables, and the emulated machine that they describe.
#include <unistd.h>

#include <algorithm>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>

#include "emulator.h"

namespace emulator {

double setting(const char* name, double otherwise) {
  const char* text = getenv(name);
  return text && *text ? atof(text) : otherwise;
}

void log(const char* format, ...) {
  if (!setting("EMULATED_GPU_LOG", 0)) return;
  char text[400];
  va_list values;
  va_start(values, format);
  vsnprintf(text, sizeof text, format, values);
  va_end(values);
  const char* rank = getenv("RANK");
  dprintf(STDERR_FILENO, "emulated GPU: rank %s pid %d%s: %s\n", rank ? rank : "-", getpid(),
          gettid() == getpid() ? "" : " (side thread)", text);
}

int installed_devices() {
  return std::clamp<int>(setting("EMULATED_GPU_DEVICES", 4), 0, kMaxDevices);
}

size_t device_capacity() { return setting("EMULATED_GPU_BYTES", 4e9); }

std::string device_uuid(int physical_device) {
  char text[48];
  snprintf(text, sizeof text, "GPU-e00000%02x-0000-4000-8000-000000000000", physical_device & 0xff);
  return text;
}

}  // namespace emulator
