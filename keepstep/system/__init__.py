"""Access to the machine: processes, limits, shared memory, sockets, GPUs and checksums."""
