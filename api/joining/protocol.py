"""The join token, and what a joining machine and the server say to each other. PURE.

The token pins the server's public key, and carries its own expiry and signature, so the server
stores nothing. A join takes two requests. Only add fields to their messages, with defaults: a
machine with another version must get far enough to learn that.
"""

import hashlib
import hmac
import re
from dataclasses import dataclass, field, replace
from typing import Annotated

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from pydantic import BaseModel, Field

from orchestrator.jobs.spec.value_types import Visible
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


FACTS, JOIN = PATHS = ("/api/v1/join/facts", "/api/v1/join")
ShortText = Annotated[str, Field(max_length=255), Visible]


class ServerFacts(BaseModel):
    """What the server sends a joining machine for its checks.

    ``head``: Ray's host:port. ``ports``: random ones, at which that host listens for a while.
    ``time``: Unix seconds.
    """

    versions: dict[str, str]
    head: str
    ports: list[int]
    storage: str
    time: float


class JoinRequest(BaseModel):
    """A machine's request to join, after its own checks.

    ``ports``: where the machine listens at ``address``. ``failed_checks``: the names of those that
    it has run itself.
    """

    name: ShortText
    address: ShortText
    ports: list[Annotated[int, Field(ge=1024, le=65535)]] = Field(min_length=1, max_length=2)
    failed_checks: list[ShortText] = Field(max_length=20)


class JoinVerdict(BaseModel):
    """The server's answer to a ``JoinRequest``.

    ``problems``: those that the server has found. ``checks``: the name of the check behind each.
    ``ray_token``: None if a check has failed on either side.
    """

    problems: list[str]
    checks: list[str] = []
    ray_token: str | None = Field(repr=False)
