"""One machine's processes, files, users, network, clocks and Ray settings."""
