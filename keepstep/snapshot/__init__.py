"""Snapshots in a node's shared memory, and the checkpoints that are made from them.

Start at ``formats.slots``, then read ``writing.writer`` and ``reading.reader``.
"""
