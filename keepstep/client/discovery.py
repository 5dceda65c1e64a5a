"""Finds the server that a client talks to, by the environment or by what a server on this machine
wrote into its state folder.

Invariant: the token in a state folder goes only to the server of that folder, and the token of a
login only to its server.
"""

from __future__ import annotations

import json
import os
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import platformdirs

from keepstep.client.errors import ServerDown, SettingsError
from keepstep.protocol.node_files import write_atomically
from keepstep.system.process_tree import read_process_stat

TOKEN_FILE = "token"
LOGIN_FILE = "login.json"
MEMBERSHIP_FILE = "membership.json"
THIS_MACHINE = "localhost"
LOOPBACK = {THIS_MACHINE, "127.0.0.1", "::1"}
DEFAULT_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True)
class ServerRecord:
    """What a running server writes into its state folder, so that local clients find it.

    ``address`` is its base URL. ``started_at`` is when its process started, in seconds since the
    machine booted, so setting the clock does not make it look like another process. ``token`` is
    the one that it accepts, which need not be the one in the state folder.
    """

    address: str
    pid: int
    started_at: float
    token: str = ""
    certificate: str = ""  # path, if it serves TLS

    @property
    def is_running(self) -> bool:
        """Whether the process that wrote the record still runs."""
        try:
            return process_start_time(self.pid) == self.started_at
        except OSError:
            return False


class _Origin(NamedTuple):
    """A server's URL in a form that can be compared."""

    scheme: str
    host: str
    port: int


def process_start_time(pid: int) -> float:
    """Seconds from the start of the machine to that of a process.

    Raises OSError if the process is gone.
    """
    return read_process_stat(pid).started_at


def state_folder(chosen: Path | str | None = None) -> Path:
    """Return the absolute path of the state folder, without creating it.

    It is ``chosen``, else KEEPSTEP_STATE_DIR, else the user's default.
    """
    folder = (
        chosen or os.environ.get("KEEPSTEP_STATE_DIR") or platformdirs.user_state_path("keepstep")
    )
    return Path(folder).expanduser().absolute()


def read_stored_token(folder: Path) -> str | None:
    """Return the token in a state folder. None if there is none yet."""
    try:
        return (folder / TOKEN_FILE).read_text().strip() or None
    except FileNotFoundError:
        return None


def read_server_record(folder: Path) -> ServerRecord | None:
    """Return the record of the server that runs, or of the last one that did not end cleanly.

    None if there is none.
    """
    try:
        values = json.loads((folder / "server.json").read_text())
        return ServerRecord(
            address=str(values["address"]),
            pid=int(values["pid"]),
            started_at=float(values["started_at"]),
            token=str(values.get("token", "")),
            certificate=str(values.get("certificate", "")),
        )
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None


class ServerAddress(NamedTuple):
    """How to reach a server and authenticate with it.

    ``certificate``: path of the only one to trust; empty: trust the usual authorities.
    """

    address: str
    token: str
    certificate: str = ""


def store_login(folder: Path, address: str, token: str, certificate: str = "") -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    login = {"address": address, "token": token}
    if certificate:
        login["certificate"] = certificate
    draft = folder / f"{LOGIN_FILE}.{uuid.uuid4().hex}"
    write_atomically(folder / LOGIN_FILE, json.dumps(login).encode(), draft=draft, mode=0o600)


def _read_stored_login(folder: Path) -> ServerAddress | None:
    try:
        values = json.loads((folder / LOGIN_FILE).read_text())
        return ServerAddress(
            str(values["address"]), str(values["token"]), str(values.get("certificate", ""))
        )
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise SettingsError(
            f"{folder / LOGIN_FILE} cannot be read; "
            "run `keepstep user login` again, or `keepstep user logout`"
        ) from error


def find_server(
    state_dir: Path | str | None = None, address: str | None = None, token: str | None = None
) -> ServerAddress:
    """Return the server to talk to, with its token and certificate.

    The arguments come first, then KEEPSTEP_SERVER and KEEPSTEP_TOKEN, then the login in the state
    folder, then the server that runs on that folder. Raises ServerDown, SettingsError.
    """
    folder = state_folder(state_dir)
    address = (address or os.environ.get("KEEPSTEP_SERVER", "")).rstrip("/")
    token = token or os.environ.get("KEEPSTEP_TOKEN")
    requested_origin = _normalize_address(address) if address else None
    if address and token:
        return ServerAddress(address, token, find_certificate(folder, address))
    # Use what `keepstep user login` has stored, unless the address names another server.
    login = _read_stored_login(folder)
    if login is not None and requested_origin in (None, _normalize_address(login.address)):
        return ServerAddress(
            login.address, token or login.token, find_certificate(folder, login.address)
        )
    # What remains is the server of this state folder, which has left a record with its address and
    # token. That token must not go to any other address.
    record = read_server_record(folder)
    if requested_origin and not _is_own_server(requested_origin, record):
        raise SettingsError(
            f"is not set; set it to the token of the server at {address}. "
            f"The token in {folder} is for another server, so it is not sent there",
            field="KEEPSTEP_TOKEN",
        )
    # `keepstep join` has written this file.
    if record is None and (folder / MEMBERSHIP_FILE).exists():
        remedy = (
            "run this command on the first machine, or sign in here with `keepstep user login URL`"
        )
        raise ServerDown("this machine is a node, and has no login for its server", remedy=remedy)
    if record is None or not record.is_running:
        raise ServerDown(f"no server runs on the state folder {folder}")
    token = token or record.token or read_stored_token(folder)
    if not token:
        raise SettingsError(f"no token: {folder} holds none and KEEPSTEP_TOKEN is not set")
    # Use the recorded address, not KEEPSTEP_SERVER: another program may listen at another name of
    # this machine.
    return ServerAddress(record.address, token, record.certificate)


def find_certificate(folder: Path, address: str) -> str:
    """Return the path of the certificate to trust at ``address``, or "" if none is stored.

    It looks at the record of the state folder's own server, and at the stored login.
    """
    for read in (read_server_record, _read_stored_login):
        # A client that has an address and a token needs no state folder.
        with suppress(OSError, SettingsError):
            server = read(folder)
            if (
                server
                and server.certificate
                and _normalize_address(server.address) == _normalize_address(address)
            ):
                return server.certificate
    return ""


def _is_own_server(origin: _Origin, record: ServerRecord | None) -> bool:
    """Return whether ``origin`` belongs to the server that runs on the state folder."""
    if record is None:
        # The server may be restarting, and can then listen at any address of this machine.
        return origin.host == THIS_MACHINE
    return origin == _normalize_address(record.address)


def _normalize_address(address: str) -> _Origin:
    """Return (scheme, host, port), with one host for all names of this machine.

    Raises SettingsError.
    """
    try:
        url = urlsplit(address)
        if url.scheme in DEFAULT_PORTS and url.hostname:
            return _Origin(
                url.scheme,
                THIS_MACHINE if url.hostname in LOOPBACK else url.hostname,
                url.port or DEFAULT_PORTS[url.scheme],
            )
    except ValueError:  # the port is not a number
        pass
    raise SettingsError(
        f"{address!r} must be a URL such as http://127.0.0.1:8765", field="KEEPSTEP_SERVER"
    )
