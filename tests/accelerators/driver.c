// A GPU driver that is as healthy as two variables say.
#include <stdlib.h>

int cuInit(unsigned flags) { return atoi(getenv("DRIVER_ERROR") ?: "0"); }
int cuDeviceGetCount(int* count) { return *count = atoi(getenv("DRIVER_GPUS") ?: "2"), 0; }
int cuGetErrorString(int code, const char** text) {
  *text = code == 802   ? "system not yet initialized"
          : code == 804 ? "forward compatibility was attempted on non supported HW"
                        : "no CUDA-capable device is detected";
  return 0;
}
