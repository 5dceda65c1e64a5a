"""Access to a job's folder on a file system or in an object store. Start with ``folders``."""
