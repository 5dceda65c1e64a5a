"""PURE: turns jobs and nodes into input for ``scheduling``, and applies its result.

Start with ``queue``. ``reserves`` chooses the free nodes that get ready to take over.
"""
