// The part of NVML with which PyTorch counts GPUs. Without it, PyTorch falls back to starting CUDA, unlike on a real GPU node.
int nvmlInit() { return 0; }
int nvmlDeviceGetCount_v2(unsigned* count) { return *count = 8, 0; }
