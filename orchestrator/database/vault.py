"""Encrypts the secrets of jobs and targets with Fernet (AES-128-CBC and HMAC-SHA256) and the
server's keys.

The first key encrypts and every key decrypts, so that keys can be rotated.
"""

import json
import threading
from collections.abc import Callable, Mapping, Sequence

from cryptography.fernet import Fernet, InvalidToken, MultiFernet

from keepstep.client.errors import SettingsError
from orchestrator.errors import Locked


class FernetVault:
    """Encrypts and decrypts secrets with the server's keys.

    ``keys`` returns all keys, newest first; ``keys(True)`` creates one if there is none.
    """

    def __init__(self, keys: Callable[[bool], Sequence[str]]) -> None:
        self._keys = keys
        self._lock = threading.Lock()
        self._fernet: MultiFernet | None = None

    def seal(self, values: Mapping[str, str]) -> str:
        """Encrypt ``values``. Raises Locked if the key cannot be read or created."""
        return self._load_cipher(make=True).encrypt(json.dumps(dict(values)).encode()).decode()

    def open(self, sealed: str) -> dict[str, str]:
        """Decrypt what ``seal`` returned. Raises Locked if no key fits."""
        try:
            values: dict[str, str] = json.loads(self._load_cipher(make=False).decrypt(sealed))
        except InvalidToken:
            raise Locked("this server does not have the key that encrypted them") from None
        return values

    def _load_cipher(self, make: bool) -> MultiFernet:
        """Return the cipher, and read the keys at the first call. Raises Locked.

        ``make``: create a key if there is none.
        """
        with self._lock:
            if self._fernet is None:
                try:
                    keys = self._keys(make)
                except SettingsError as error:
                    raise Locked(str(error)) from error
                if not keys:
                    raise Locked("this server has no key for secrets")
                self._fernet = MultiFernet([Fernet(key) for key in keys])
            return self._fernet
