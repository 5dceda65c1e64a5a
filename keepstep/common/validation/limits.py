"""Limits that both sides know.

A client checks a code bundle before it sends anything, the server when the bytes have come.
"""

from __future__ import annotations

MAX_PACKED = 200 * 1024**2  # bytes
MAX_UNPACKED = 1024**3  # bytes
MAX_ENTRIES = 50_000
MAX_NAME = 1024  # bytes of UTF-8

EXEC_LEASE_S = 20.0  # a node kills a command of `job exec` whose client is silent for so long
REASON_HEADER = "KeepStep-Reason"  # why a user makes a change, percent-encoded, for the audit log
