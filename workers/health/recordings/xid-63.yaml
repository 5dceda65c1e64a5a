# GPU 1 marks a row of its memory for replacement. Written by hand.
- at: 0
  gpu:
    0: {name: NVIDIA H100, pci: "0000:1b:00", busy_percent: 97, memory_percent: 81, temperature_c: 63, power_w: 610}
    1: {name: NVIDIA H100, pci: "0000:3b:00", busy_percent: 98, memory_percent: 81, temperature_c: 66, power_w: 625}
- at: 1
  kernel:
    - "NVRM: Xid (PCI:0000:3b:00): 63, pid=4242, name=python, Row Remapper: New row marked for remapping, reset gpu to activate."
