/* Stands in for NVIDIA's library: GPU 0 works, GPU 1 is lost, GPU 2 cannot be opened. Like an old driver, it lacks some functions. */
#include <string.h>

enum { OK = 0, UNINITIALIZED = 1, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, LOST = 15, UNKNOWN = 999 };
#define QUERY(name, body, ...) int nvmlDeviceGet##name(long gpu, __VA_ARGS__) { if (gpu == 2) return LOST; body; return OK; }
static int users, openings;

int nvmlInitWithFlags(int flags) { users++; openings++; return OK; }
int nvmlShutdown(void) { users--; return OK; }
int nvmlDeviceGetCount_v2(int *count) { *count = 3; return users == 1 ? OK : UNINITIALIZED; }
int nvmlDeviceGetHandleByIndex_v2(int index, long *gpu) { *gpu = index + 1; return index == 2 ? UNKNOWN : OK; }

QUERY(PciInfo_v3, out[5] = 0x3b, int *out)
QUERY(UUID, strcpy(out, "GPU-1234"), char *out)
QUERY(Name, strcpy(out, "H100"), char *out)
QUERY(FieldValues, out[8] = out[0] == 230 ? 2 : 0, int count, int *out)
QUERY(UtilizationRates, out[0] = 97, int *out)
QUERY(MemoryInfo, out[0] = 80; out[2] = 20, long *out)
QUERY(ComputeRunningProcesses_v3, *count = 0, int *count)
QUERY(Temperature, *out = 60, int sensor, int *out)
QUERY(PowerUsage, *out = 612345, int *out)
QUERY(CurrentClocksThrottleReasons, *out = 4, long *out)
QUERY(TotalEccErrors, *out = kind == 1 && counter == 0 ? 7 : 99, int kind, int counter, long *out)
QUERY(SramEccErrorStatus, out[24] = 1, int *out)
QUERY(RemappedRows, *pending = 1, int *corrected, int *uncorrected, int *pending, int *failed)
QUERY(RetiredPages, return NOT_SUPPORTED, int cause)
QUERY(CurrPcieLinkWidth, *out = 16, int *out)
QUERY(PcieReplayCounter, *out = openings, int *out)
QUERY(NvLinkState, if (link >= 18) return INVALID_ARGUMENT; *out = link != 4, int link, int *out)
QUERY(MigMode, *pending = 1, int *current, int *pending)
QUERY(ComputeMode, *out = 3, int *out)
QUERY(GpuFabricInfo, out[24] = 3; out[16] = 10 /* status: a timeout */, char *out)
