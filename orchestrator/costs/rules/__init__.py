"""PURE: books time, and derives cost and goodput from it. Start with ``booking``."""
