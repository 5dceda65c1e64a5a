/* Stands in for NVIDIA's library, with two GPUs. They send the events that are appended to the file $XIDS, as "GPU code".
   Code 0 makes the wait fail, and code 1 ends the process. With $NO_EVENTS, GPU 1 supports no events. */
#include <stdio.h>
#include <stdlib.h>

enum { OK = 0, NOT_SUPPORTED = 3, TIMEOUT = 10, LOST = 15, XID = 8 };
static long wanted[2];

int nvmlInitWithFlags(int flags) { return OK; }
int nvmlShutdown(void) { return OK; }
int nvmlDeviceGetCount_v2(int *count) { *count = 2; return OK; }
int nvmlDeviceGetHandleByIndex_v2(int index, long *gpu) { *gpu = index + 1; return OK; }
int nvmlDeviceGetPciInfo_v3(long gpu, int *out) { out[5] = 0x3a + gpu; return OK; }
int nvmlEventSetCreate(FILE **set) { *set = fopen(getenv("XIDS"), "r"); return fseek(*set, 0, SEEK_END); }
int nvmlEventSetFree(FILE *set) { wanted[0] = wanted[1] = 0; return fclose(set); }

int nvmlDeviceRegisterEvents(long gpu, long types, FILE *set) {
    if (gpu == 2 && getenv("NO_EVENTS")) return NOT_SUPPORTED;
    wanted[gpu - 1] = types;
    return OK;
}

int nvmlEventSetWait_v2(FILE *set, long *event, int milliseconds) {
    long index, code;
    clearerr(set);
    while (fscanf(set, "%ld %ld", &index, &code) == 2) {
        if (code == 0) return LOST;
        if (code == 1) exit(1);
        event[0] = index + 1, event[1] = XID, event[2] = code;
        if (wanted[index] == XID) return OK;
    }
    return TIMEOUT;
}
