"""Probes read a node's GPUs, host and cloud without loading them. Start with ``devices``."""
