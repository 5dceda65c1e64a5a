"""PURE: the values that all rules share. Start with ``entities``: jobs, attempts and nodes."""
