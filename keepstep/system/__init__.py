"""What KeepStep reads from Linux: processes, cgroups, free memory and sockets."""
