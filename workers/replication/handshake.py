"""How an agent gets into another agent's port.

Both ends prove that they know the port's token, without sending it.

1. The caller sends its greeting and a nonce.
2. The listener sends a nonce and its proof.
3. The caller sends its proof.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket

GREETING = b"KEEPSTEP"
CALLER_ROLE = b"caller"
LISTENER_ROLE = b"listener"
TOKEN_DIGITS = 48
NONCE = 24  # bytes
PROOF = 32  # bytes


def sign_nonces(token: str, role: bytes, nonces: bytes) -> bytes:
    """Return the proof of one end. It is worthless for another role or connection."""
    return hmac.digest(token.encode(), role + nonces, "sha256")


def open_connection(host: str, port: int, token: str, timeout_s: float) -> socket.socket:
    """Connect to an agent's port, and do the caller's half of the handshake. Raises OSError."""
    with contextlib.ExitStack() as close_on_error:
        connection = close_on_error.enter_context(socket.create_connection((host, port), timeout_s))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        our_nonce = secrets.token_bytes(NONCE)
        connection.sendall(GREETING + our_nonce, socket.MSG_NOSIGNAL)
        with connection.makefile("rb") as stream:
            answer = stream.read(NONCE + PROOF)
        if len(answer) < NONCE + PROOF:
            raise ConnectionError("the other node closed the connection")
        nonces = our_nonce + answer[:NONCE]
        their_proof = answer[NONCE:]
        if not hmac.compare_digest(their_proof, sign_nonces(token, LISTENER_ROLE, nonces)):
            raise ConnectionError(f"port {port} of {host} does not belong to this job")
        connection.sendall(sign_nonces(token, CALLER_ROLE, nonces), socket.MSG_NOSIGNAL)
        close_on_error.pop_all()
        return connection
