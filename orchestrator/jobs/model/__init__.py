"""PURE: jobs, attempts, and the decisions about them. Start with ``entities``."""
