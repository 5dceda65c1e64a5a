# The disk for temporary files becomes read-only. Written by hand.
- at: 0
  disk:
    /tmp: {use: temporary, free_mb: 90000, free_percent: 45, read_only: false}
- at: 1
  disk:
    /tmp: {read_only: true}
  kernel:
    - "EXT4-fs (nvme0n1p2): Remounting filesystem read-only"
