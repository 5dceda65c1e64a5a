"""Sends requests to one server and reads its answers.

Invariants: a request is repeated only where repeating cannot do the work twice, a submit always
under one Idempotency-Key; the token goes to the server's address only.
"""

from __future__ import annotations

import json
import os
import ssl
import time
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote, urlsplit

import httpx

from keepstep.client.discovery import LOOPBACK
from keepstep.client.errors import HOW_TO_START, ApiError, BadInput, ServerDown, SettingsError
from keepstep.common.validation import REASON_HEADER

TRIES = 4
PEM_END = "-----END CERTIFICATE-----"
PREFIX = "/api/v1"
CHUNK = 256 * 1024
NO_READ_TIMEOUT = httpx.Timeout(5.0, read=None)
# As httpx reads them.
PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
CERTIFICATE_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")


@dataclass(frozen=True)
class StreamEvent:
    """One event of a followed log or history.

    ``kind`` is ``log``, ``note``, ``event``, ``job`` or ``end``. A new connection can continue
    after ``id``.
    """

    kind: str
    data: dict[str, Any]
    id: str


def build_ssl_context(address: str, certificate: str = "") -> ssl.SSLContext:
    """Return the TLS settings for talking to the server at ``address``.

    If ``certificate`` is a path, trust only that certificate, whatever host names it has. Raises
    OSError.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # it trusts no one yet
    if certificate:
        context.check_hostname = False
        # Let a certificate be trusted by itself, even if an authority has signed it.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        chain = Path(certificate).read_text("ascii", "ignore")
        # Trust only the first certificate in the file, not its issuers.
        context.load_verify_locations(cadata=chain.partition(PEM_END)[0] + PEM_END)
        return context
    if address.startswith("http:") and urlsplit(address).hostname in LOOPBACK:
        return context  # plain HTTP needs no certificates, which are slow to load
    return httpx.create_ssl_context()


class HttpTransport:
    """Talks to one server.

    Raises SettingsError if the environment's proxy or certificates cannot be used. Raises
    ServerDown if nothing answers or the server is unavailable (503), and ApiError if it refuses.
    """

    def __init__(
        self,
        address: str,
        token: str,
        certificate: str = "",
        reason: str = "",
        remedy: str = HOW_TO_START,
    ) -> None:
        self.address = address
        self._remedy = remedy  # if nothing listens
        # Ignore the environment's proxy for a server that is on this machine or has its own
        # certificate, because the proxy may not reach it.
        connects_directly = bool(certificate) or urlsplit(address).hostname in LOOPBACK
        self._proxy_variables = [] if connects_directly else _list_set_variables(PROXY_VARIABLES)
        headers = {"Authorization": f"Bearer {token}"}
        if reason:
            # The user's reason for a change, for the server's audit log.
            headers[REASON_HEADER] = quote(reason[:500], errors="replace")
        try:
            self._http = httpx.Client(
                base_url=address,
                headers=headers,
                timeout=httpx.Timeout(30.0, connect=5.0),
                trust_env=not connects_directly,
                verify=build_ssl_context(address, certificate),
            )
        except OSError as error:  # the certificates cannot be loaded
            if certificate:
                raise SettingsError(
                    f"{certificate} is not a readable PEM certificate ({error}); "
                    "copy it from the server again"
                ) from error
            names = ", ".join(_list_set_variables(CERTIFICATE_VARIABLES)) or "certificates"
            raise SettingsError(
                f"{names}: cannot be read as certificates in PEM format ({error}); "
                "correct or unset it"
            ) from error
        except (httpx.InvalidURL, ValueError, ImportError) as error:
            # A URL is bad, or a proxy needs a package that is not installed.
            names = ", ".join(self._proxy_variables) or "KEEPSTEP_SERVER"
            raise SettingsError(
                f"{names}: {_first_sentence(error)}; "
                "give a URL such as http://host:3128, or unset it"
            ) from error

    def close(self) -> None:
        self._http.close()

    def get(self, path: str, /, **params: Any) -> Any:
        return _parse_json(self._send("GET", path, params=_drop_none_values(params)))

    def get_within(self, route: str, timeout: httpx.Timeout, **params: Any) -> Any:
        return _parse_json(self._send("GET", route, params=params, timeout=timeout))

    def post(
        self,
        path: str,
        body: dict[str, Any] | None = None,
        key: str | None = None,
        idempotent: bool = False,
        **options: Any,
    ) -> Any:
        """Post JSON, and return the parsed response.

        ``key``: the Idempotency-Key; without one the call is repeated only where it is
        ``idempotent`` by itself.
        """
        content = _encode_json(body or {})
        headers = {"Content-Type": "application/json"}
        if key:
            headers["Idempotency-Key"] = key
        tries = TRIES if key or idempotent else 1
        return _parse_json(
            self._send("POST", path, content=content, headers=headers, tries=tries, **options)
        )

    def post_with_code(
        self, path: str, spec: dict[str, Any], code: IO[bytes], key: str | None
    ) -> Any:
        """Send a job spec and its zip as one form.

        The call may be repeated, so one that changes something needs a ``key``.
        """
        parts = {"spec": ("job.json", _encode_json(spec)), "code": ("code.zip", code)}
        headers = {"Idempotency-Key": key} if key else {}
        return _parse_json(
            self._send(
                "POST",
                path,
                files=parts,
                headers=headers,
                timeout=httpx.Timeout(300.0, connect=5.0),
            )
        )

    def delete(self, path: str, timeout: float | None = 300.0, **params: Any) -> Any:
        """Send a DELETE once, and return the parsed response if it has a body."""
        params = _drop_none_values(params)
        response = self._send("DELETE", path, tries=1, timeout=timeout, params=params)
        return _parse_json(response) if response.content else None

    def iter_items(
        self, path: str, timeout: httpx.Timeout | None = None, /, **params: Any
    ) -> Iterator[Any]:
        """Yield all items of a paginated list, and fetch each page when it is needed."""
        cursor = None
        get = partial(self.get_within, path, timeout) if timeout else partial(self.get, path)
        while True:
            page = get(cursor=cursor, **params)
            yield from page["items"]
            cursor = page["next_cursor"]
            if cursor is None:
                return

    def has_bundle(self, sha256: str) -> bool:
        """Return whether a job may name this bundle without an upload."""
        try:
            self._send("HEAD", f"/bundles/{sha256}", tries=1)
        except (ApiError, ServerDown):
            # An answer to HEAD has no text, so let the upload report any problem.
            return False
        return True

    def upload(self, sha256: str, file: IO[bytes]) -> None:
        """Send a bundle."""

        def chunks() -> Iterator[bytes]:
            file.seek(0)
            while chunk := file.read(CHUNK):
                yield chunk

        # Retry here and not in ``_send``, because each try needs a new iterator over the file.
        for attempt in range(TRIES):
            is_last_try = attempt == TRIES - 1
            try:
                self._send("PUT", f"/bundles/{sha256}", content=chunks(), timeout=300.0, tries=1)
                return
            except ServerDown:
                if is_last_try:
                    raise
                time.sleep(0.5 * 2**attempt)

    def stream_text(self, path: str, **params: Any) -> Iterator[str]:
        """Yield the body of a GET request as text, piece by piece as it arrives."""
        with self._stream(path, params=_drop_none_values(params)) as response:
            yield from response.iter_text()

    def download(self, path: str, /, **params: Any) -> Generator[bytes]:
        """Yield the body as it comes. Raises ServerDown where it breaks off."""
        params = _drop_none_values(params)
        with self._stream(path, params=params, timeout=NO_READ_TIMEOUT) as response:
            yield from response.iter_bytes()

    def byte_range(self, route: str, start: int, end: int, **params: Any) -> Iterator[bytes]:
        """Yield the bytes from ``start`` up to ``end``. Raises ServerDown where they break off."""
        with self._stream(
            route, params=params, headers={"Range": f"bytes={start}-{end - 1}"}
        ) as response:
            # If a proxy has dropped the Range header, the body is the whole file (not 206).
            bytes_to_skip = 0 if response.status_code == 206 else start
            for chunk in response.iter_bytes():
                yield chunk[bytes_to_skip:]
                bytes_to_skip = max(0, bytes_to_skip - len(chunk))

    def follow(self, path: str, since: str | None, **params: Any) -> Iterator[StreamEvent]:
        """Yield the events of a log or a history that come after ``since``.

        Raises ServerDown when the stream breaks before its end.
        """
        headers = {"Accept": "text/event-stream"}
        if since:
            headers["Last-Event-ID"] = since
        with self._stream(
            path, params=_drop_none_values(params), headers=headers, timeout=NO_READ_TIMEOUT
        ) as response:
            yield from _parse_events(response.iter_lines())

    @contextmanager
    def _stream(self, path: str, **request: Any) -> Iterator[httpx.Response]:
        with (
            self._translate_network_errors(),
            self._http.stream("GET", PREFIX + path, **request) as response,
        ):
            self._raise_for_status(response)
            yield response

    def _send(self, method: str, path: str, tries: int = TRIES, **request: Any) -> httpx.Response:
        """Send a request, and return its successful response.

        Try up to ``tries`` times if the answer is lost or is 503. Give up at once if nothing
        listens at the first try.
        """
        may_have_arrived = False  # a request whose answer was lost may have been carried out
        for attempt in range(tries):
            is_last_try = attempt == tries - 1
            try:
                with self._translate_network_errors():
                    response = self._http.request(method, PREFIX + path, **request)
            except ServerDown as error:
                may_have_arrived = may_have_arrived or not error.nothing_listens
                # We give up, and cannot know whether the change was made. The user must learn that.
                if is_last_try and may_have_arrived and method in ("POST", "DELETE"):
                    raise ServerDown(
                        f"{error.what}; the server may have carried out the request anyway; "
                        "check with `keepstep ls`",
                        nothing_listens=False,
                    ) from error
                if is_last_try or not may_have_arrived:
                    raise
            else:
                if response.status_code != 503 or is_last_try:
                    self._raise_for_status(response)
                    return response
            time.sleep(0.3 * 2**attempt)
        raise AssertionError("tries is at least 1")

    @contextmanager
    def _translate_network_errors(self) -> Iterator[None]:
        """Turn httpx's errors into ServerDown, or SettingsError for an untrusted certificate."""
        try:
            yield
        except httpx.RequestError as error:  # the connection failed, or decoding the answer did
            refused = isinstance(error, httpx.ConnectError)
            if "CERTIFICATE_VERIFY_FAILED" in str(error):
                remedy = (
                    "if your own authority signed it, set SSL_CERT_FILE to that authority's "
                    "certificate. If the server made it, copy server.crt from its state folder, "
                    "and run `keepstep user login URL --certificate server.crt`"
                )
                raise SettingsError(
                    f"the certificate of {self.address} is not trusted ({error}); {remedy}"
                ) from error
            through = (
                f" through the proxy that {' or '.join(self._proxy_variables)} names"
                if self._proxy_variables
                else ""
            )
            raise ServerDown(
                f"the server at {self.address} does not answer{through} ({error})",
                nothing_listens=refused,
                remedy=self._remedy,
            ) from error

    @staticmethod
    def _raise_for_status(response: httpx.Response) -> None:
        """Raise the client's error for a redirect or an HTTP error. Do nothing for a success."""
        if response.has_redirect_location:
            requested_url = response.url
            location = response.headers["Location"]
            text = (
                f"{requested_url} redirects to {location}, "
                "where the token is not sent; set it to the address of the server itself"
            )
            raise SettingsError(text, field="KEEPSTEP_SERVER")
        if response.status_code < 400:
            return
        response.read()
        try:
            api_error = ApiError({"status": response.status_code, **response.json()})
        except (ValueError, RecursionError, AttributeError, LookupError, TypeError):
            # Something else than KeepStep has answered.
            detail = f"HTTP {response.status_code}: {response.text[:200]}"
            api_error = ApiError(
                {"status": response.status_code, "code": "refused", "detail": detail}
            )
        # A proxy sends 502 or 504 while the server is away.
        if response.status_code not in (502, 503, 504):
            raise api_error
        retry_after = response.headers.get("Retry-After", "")
        raise ServerDown(
            str(api_error),
            nothing_listens=False,
            after_s=float(retry_after) if retry_after.isdecimal() else 1.0,
        )


def _encode_json(body: dict[str, Any]) -> bytes:
    try:
        return json.dumps(body).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise BadInput(f"the request cannot be written as JSON: {error}") from error


def _drop_none_values(params: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in params.items() if value is not None}


def _list_set_variables(names: Iterable[str]) -> list[str]:
    """Return the names of the environment variables that have a value, in upper or lower case."""
    return [
        spelled for name in names for spelled in (name, name.lower()) if os.environ.get(spelled)
    ]


def _parse_json(response: httpx.Response) -> dict[str, Any]:
    try:
        answer = response.json()
        if not isinstance(answer, dict):
            raise ValueError
        return answer
    except (ValueError, RecursionError):
        text = f"{response.url} is not a KeepStep server; set it to the address of one"
        raise SettingsError(text, field="KEEPSTEP_SERVER") from None


def _first_sentence(error: Exception) -> str:
    """Return an error's message without the advice about installing packages that follows."""
    return str(error).partition(". ")[0].rstrip(".")


def _parse_events(lines: Iterator[str]) -> Iterator[StreamEvent]:
    """Parse server-sent events: lines of "name: value", with an empty line after each event."""
    fields: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(": ")
        fields[name] = value
        if not line and "data" in fields:
            # The id is not removed, because it holds for later events until the server sends
            # another.
            yield StreamEvent(
                fields.pop("event", ""), json.loads(fields.pop("data")), fields.get("id", "")
            )
