"""What KeepStep reads from Linux: processes, cgroups, free memory, sockets and GPUs."""
