"""PURE: turns jobs and nodes into input for ``scheduling``, and applies its result.

Start with ``queue``. Warm-ups also get their nodes here.
"""
