"""PURE: what KeepStep knows about a node. Start with ``records``."""
