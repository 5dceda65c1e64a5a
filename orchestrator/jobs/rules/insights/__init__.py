"""PURE: explains jobs to their users: bottlenecks, work at risk, warnings and advice."""
