"""Copies arrays into shared memory, and skips the unchanged ones. Start at ``host_copy``."""
