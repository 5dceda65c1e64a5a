"""Runs jobs on Ray. The server calls Ray only through its ``driver`` process.

Start with ``connection``.
"""
