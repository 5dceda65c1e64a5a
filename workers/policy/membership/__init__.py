"""PURE: which nodes of a group train, which are lost, and which share parity."""
