"""Snapshots in a node's shared memory, and the checkpoints that are made from them.

Start at ``slots``, then read ``writing.writer`` and ``reader``. ``sketch`` begins the verification
of a resume.
"""
