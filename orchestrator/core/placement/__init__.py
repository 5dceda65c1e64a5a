"""PURE: turns jobs and nodes into input for ``scheduling``, and applies its result.

Start with ``queue``. Copy holders and warm-ups also get their nodes here.
"""
