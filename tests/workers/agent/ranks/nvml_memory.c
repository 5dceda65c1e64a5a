/* Stands in for NVIDIA's library, with two GPUs of 80 GB. The file $GPU_FILES/<index> has the used GB, a pid and its GB. */
#include <stdio.h>
#include <stdlib.h>

enum { OK = 0, INSUFFICIENT_SIZE = 7 };
static long used, pid, owned;

static void load(long gpu) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%ld", getenv("GPU_FILES"), gpu - 1);
    FILE *file = fopen(path, "r");
    used = pid = owned = 0;
    if (file) fscanf(file, "%ld %ld %ld", &used, &pid, &owned), fclose(file);
}

int nvmlInitWithFlags(int flags) { return OK; }
int nvmlShutdown(void) { return OK; }
int nvmlDeviceGetCount_v2(int *count) { *count = 2; return OK; }
int nvmlDeviceGetHandleByIndex_v2(int index, long *gpu) { *gpu = index + 1; return OK; }
int nvmlDeviceGetUUID(long gpu, char *out) { sprintf(out, "GPU-%ld", gpu); return OK; }
int nvmlDeviceGetMemoryInfo(long gpu, long *out) { load(gpu); out[0] = 80L << 30; out[2] = used << 30; return OK; }

int nvmlDeviceGetComputeRunningProcesses_v3(long gpu, int *count, long *out) {
    *count = pid != 0;
    if (pid && !out) return INSUFFICIENT_SIZE;
    if (pid) out[0] = pid, out[1] = owned << 30;
    return OK;
}
