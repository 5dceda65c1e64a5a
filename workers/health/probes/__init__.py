"""Probes passively read a node's GPUs, host and cloud. Start with ``devices``."""
