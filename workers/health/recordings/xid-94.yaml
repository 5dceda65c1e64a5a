# A memory error on GPU 1 affects only one program. Written by hand.
- at: 0
  gpu:
    0: {name: NVIDIA H100, pci: "0000:1b:00", busy_percent: 97, memory_percent: 81, temperature_c: 63, power_w: 610}
    1: {name: NVIDIA H100, pci: "0000:3b:00", busy_percent: 98, memory_percent: 81, temperature_c: 66, power_w: 625, ecc_uncorrected: 0}
- at: 1
  gpu:
    1: {ecc_uncorrected: 1, recovery_action: 0}
  kernel:
    - "NVRM: Xid (PCI:0000:3b:00): 94, pid=4242, name=python, Contained: SM (0x1). RST: No, D-RST: No"
