"""Sends a join token only to the server that has issued it.

The token has a pin, which is the hash of that server's public key. The client trusts only this key,
and no certificate authority. ``http.client`` uses no proxy, and follows no redirect.
"""

from __future__ import annotations

import json
import ssl
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from typing import TypeVar
from urllib.parse import urlsplit

from cryptography import x509
from pydantic import BaseModel

from api.joining.tokens import GET_A_NEW_LINE, compute_pin, parse_token
from keepstep.client.errors import ApiError, BadInput, ServerDown

CONNECT_S = 10.0
ANSWER_S = 60.0
Answer = TypeVar("Answer", bound=BaseModel)


class _PinnedConnection(HTTPSConnection):
    """An HTTPS connection that trusts only the public key whose hash is ``pin``."""

    def __init__(self, host: str, port: int, pin: str, source: str | None) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Turn off the usual checks of the certificate, because ``connect`` compares its key with
        # the pin instead. The handshake still proves that the server holds the private key.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        super().__init__(
            host,
            port,
            timeout=CONNECT_S,
            source_address=(source, 0) if source else None,
            context=context,
        )
        self._pin = pin

    def connect(self) -> None:
        super().connect()
        certificate = x509.load_der_x509_certificate(self.sock.getpeercert(binary_form=True) or b"")
        if compute_pin(certificate) != self._pin:
            problem = (
                f"the certificate of {self.host} does not match the token, "
                "so the token was not sent"
            )
            raise BadInput(
                f"{problem}; connect without a proxy, or {GET_A_NEW_LINE}", field="--token"
            )
        self.sock.settimeout(ANSWER_S)


class PinnedServer:
    """Sends requests to the server that a `keepstep join URL --token TOKEN` command names.

    Raises BadInput. Its text repeats neither argument, because the user may have swapped them.
    """

    def __init__(self, url: str, token: str) -> None:
        self._host, self._port = _split_url(url)
        parsed = parse_token(token)
        if parsed is None:
            raise BadInput(
                f"{'is cut off, or is not a join token' if token else 'is missing'}; "
                f"{GET_A_NEW_LINE}",
                field="--token",
            )
        self._token = parsed

    def post(
        self,
        path: str,
        body: BaseModel | None,
        answer_type: type[Answer],
        source: str | None = None,
    ) -> Answer:
        """Post a request, from the address ``source`` if there is one.

        Raises ApiError, BadInput, ServerDown.
        """
        place = f"port {self._port} of {self._host}"
        headers = {
            "Authorization": f"Bearer {self._token.text}",
            "Content-Type": "application/json",
        }
        try:
            with closing(
                _PinnedConnection(self._host, self._port, self._token.pin, source)
            ) as connection:
                connection.request(
                    "POST", path, body.model_dump_json().encode() if body else b"", headers
                )
                response = connection.getresponse()
                if response.status != 200:
                    raise ApiError(json.load(response))
                return answer_type.model_validate_json(response.read())
        # Something has answered, but not with TLS, HTTP or the expected JSON.
        except (ssl.SSLError, HTTPException, ValueError):
            raise BadInput(
                f"{place} does not answer like a KeepStep server with HTTPS; {GET_A_NEW_LINE}",
                field="URL",
            ) from None
        except OSError as error:
            remedy = (
                "check that `keepstep up --host` runs there, and open that port in your firewall"
            )
            # With ``nothing_listens``, the message would add advice on how to start a server.
            raise ServerDown(
                f"this machine cannot connect to {place} ({error.strerror or error}); {remedy}",
                nothing_listens=False,
            ) from None


def _split_url(url: str) -> tuple[str, int]:
    refusal = BadInput(
        "must have the form https://HOST:PORT, because the cluster's secret needs TLS; "
        f"{GET_A_NEW_LINE}",
        field="URL",
    )
    try:
        parts = urlsplit(url)
        port = parts.port or 443
    except ValueError:
        raise refusal from None
    if parts.scheme != "https" or not parts.hostname:
        raise refusal
    return parts.hostname, port
