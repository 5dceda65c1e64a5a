"""One machine's processes, files, users, clocks and Ray settings."""
