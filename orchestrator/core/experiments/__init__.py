"""PURE: sweeps and studies. Each is a job without attempts, whose members are ordinary jobs.

Start with ``rule``.
"""
