"""Ray's token, and the keys that are derived from it.

Whoever has the token can run programs as the user of Ray.
"""

import hmac
import os
from pathlib import Path

TOKEN = "RAY_AUTH_TOKEN"
TOKEN_FILE = "RAY_AUTH_TOKEN_PATH"


def is_token_required() -> bool:
    return os.environ.get("RAY_AUTH_MODE", "token") == "token"


def find_token_file() -> Path | None:
    """Return the file in which Ray looks for its token.

    None if the environment has the token itself.
    """
    if os.environ.get(TOKEN):
        return None
    return Path(os.environ.get(TOKEN_FILE) or "~/.ray/auth_token").expanduser().absolute()


def read_token() -> str:
    """Return the token that Ray uses. Raises OSError."""
    file = find_token_file()
    return (file.read_text() if file else os.environ[TOKEN]).strip()


def derive_key(token: str, purpose: str) -> bytes:
    """Return a key of 32 bytes for one purpose, derived from Ray's token.

    Every process of the cluster can compute it before it gives up root, but no job can.
    """
    return hmac.digest(token.encode(), purpose.encode(), "sha256")
