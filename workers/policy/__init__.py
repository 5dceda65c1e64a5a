"""PURE: every decision that a coordinator makes about its group.

Start with ``machine``. The values that it takes and returns are in ``model``.
"""
