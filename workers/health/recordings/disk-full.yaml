# The disk for temporary files fills up. Written by hand.
- at: 0
  disk:
    /tmp: {use: temporary, free_mb: 90000, free_percent: 45, read_only: false}
- at: 1
  disk:
    /tmp: {free_mb: 3, free_percent: 0}
