"""Copies a rank's state into its slots, within the node's memory. Start at ``writer``."""
