# NVML loses GPU 1. Written by hand.
- at: 0
  gpu:
    0: {name: NVIDIA H100, pci: "0000:1b:00", busy_percent: 97, memory_percent: 81, temperature_c: 63, power_w: 610}
    1: {name: NVIDIA H100, pci: "0000:3b:00", busy_percent: 98, memory_percent: 81, temperature_c: 66, power_w: 625}
- at: 1
  gpu:
    1: {error: GpuIsLost, busy_percent: null, memory_percent: null, temperature_c: null, power_w: null}
