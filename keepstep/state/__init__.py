"""Training state as a tree of arrays: how to capture, reshard and restore it.

Nothing here knows where a snapshot is stored. Start at ``tree``.
"""
