"""The join token.

It pins the server's public key, and carries its own expiry and signature, so the server stores
nothing. PURE.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import dataclass, field, replace

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from workers.system.ray_token import derive_key

LIFETIME_S = 3600
GET_A_NEW_LINE = "run `keepstep node add` on the server, and copy the whole line"
_TOKEN_PATTERN = re.compile(
    r"ksjoin_([0-9a-f]{64})_([0-9]{1,12})_([\w-]{0,64})_([0-9a-f]{32})", re.ASCII
)


@dataclass(frozen=True)
class JoinToken:
    """A signed token that lets machines join, and pins the server's public key.

    ``expires_at``: Unix seconds on the server's clock. ``issuer``: id of the admin's token; empty
    for the server's own.
    """

    pin: str
    expires_at: int
    issuer: str = ""
    signature: str = field(default="", repr=False)

    @property
    def text(self) -> str:
        return f"ksjoin_{self.pin}_{self.expires_at}_{self.issuer}_{self.signature}"

    def sign(self, server_token: str) -> JoinToken:
        unsigned = replace(self, signature="")
        return replace(self, signature=derive_key(server_token, unsigned.text)[:16].hex())

    def is_signed_by(self, server_token: str) -> bool:
        return hmac.compare_digest(self.signature, self.sign(server_token).signature)


def parse_token(text: str) -> JoinToken | None:
    """Parse a join token; None unless the text has the form of a whole one."""
    match = _TOKEN_PATTERN.fullmatch(text.strip())
    if not match:
        return None
    pin, expires_at, issuer, signature = match.groups()
    return JoinToken(pin, int(expires_at), issuer, signature)


def compute_pin(certificate: x509.Certificate) -> str:
    """Hash the public key as in RFC 7469, so that a renewed certificate with the same key still
    matches.
    """
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).hexdigest()
