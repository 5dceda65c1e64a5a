"""Writes a rank's snapshots into its slots, within the node's memory. Start at ``writer``."""
