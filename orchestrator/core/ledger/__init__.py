"""PURE: where the time and the money of jobs went. Start with ``booking``."""
