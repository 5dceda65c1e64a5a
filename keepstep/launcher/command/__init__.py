"""Parses a job's command, reads its program's imports, and runs that program.

The client and the launcher share this code. Start at ``program``.
"""
