"""Prepares a node or a driver for a cluster with TLS, and names settings that differ from the
head's.

Ray itself would just time out.
"""

import os
import socket
import ssl
from pathlib import Path

from orchestrator.cluster.existing_cluster import split_address
from orchestrator.errors import Unavailable
from workers.system import ray_tls
from workers.system.ray_token import TOKEN, is_token_required, read_token
from workers.system.unix_users import TURN_ON_TLS

HANDSHAKE_S = 5.0
MIN_TOKEN_LENGTH = 32  # a certificate lets everyone test guesses offline
_SET_TOKEN = (
    f"Set RAY_AUTH_MODE=token and the same {TOKEN} on all machines. "
    "`openssl rand -hex 32` makes one"
)
_HOST_MISMATCHES = (62, 64)  # X509_V_ERR_HOSTNAME_MISMATCH, X509_V_ERR_IP_ADDRESS_MISMATCH


def prepare_process(
    head: str | None, own_address: str | None = None, pem_path: Path | None = None
) -> None:
    """Give this process a certificate if it needs one, and check that the head's TLS fits ours.

    Call this before Ray is imported. ``head``: host:port, or None on the head itself. ``pem_path``:
    a file for the certificate, if child processes need it too. Raises Unavailable.
    """
    # TLS is off, or this process has its certificate already.
    if not ray_tls.needs_certificate():
        if head and not ray_tls.is_enabled():
            _check_head_has_no_tls(head)
        return
    hosts = ray_tls.list_local_hosts()
    if own_address:
        hosts.add(own_address)
    if head:
        hosts.add(split_address(head)[0])  # a driver on the head's machine goes by that name
    # The authority derives from the cluster's token, so each machine issues its own certificate.
    pem = ray_tls.issue_pem(_read_strong_token(), hosts)
    try:
        path = ray_tls.write_pem(pem_path, pem) if pem_path else ray_tls.hold_pem(pem)
    except OSError as error:
        raise Unavailable(f"ray: cannot store this machine's certificate: {error}") from error
    os.environ.update(ray_tls.tls_variables(path))
    if head:
        _check_head_certificate(head, path)


def check_token() -> None:
    """Raise Unavailable if Ray demands a token that this process lacks. Ray would not start."""
    if is_token_required():
        _read_token()


def check_certificates_for_unix_user() -> None:
    """Raise Unavailable if Ray uses an operator's certificates instead of KeepStep's.

    Call this before starting a job that must run as its project's Unix user. As that user, the
    job's coordinator may be unable to read the operator's certificates. It could then not even
    report the problem, so the server checks first.
    """
    if ray_tls.is_enabled() and not ray_tls.uses_derived_authority():
        raise Unavailable(
            "the job's project runs as a Unix user, which needs KeepStep's certificates; "
            f"ask an admin to {TURN_ON_TLS}"
        )


def lacks_tls(head: str) -> bool:
    """Return whether the ``head`` (host:port) answers, but not with TLS."""
    return _is_plain_answer(_try_handshake(head, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


def _read_token() -> str:
    try:
        return read_token()
    except OSError as error:
        raise Unavailable(f"ray: cannot read the token: {error}. {_SET_TOKEN}") from error


def _read_strong_token() -> str:
    """Return Ray's token. Raises Unavailable if it is missing, unreadable or too short.

    The certificates derive from the token, so anyone who sees one can test guesses offline.
    """
    token = _read_token() if is_token_required() else ""
    if len(token) < MIN_TOKEN_LENGTH:
        raise Unavailable(
            f"ray: RAY_USE_TLS needs a token of at least {MIN_TOKEN_LENGTH} characters. "
            + _SET_TOKEN
        )
    return token


def _check_head_has_no_tls(address: str) -> None:
    # This context trusts no authority, so any certificate fails its verification.
    error = _try_handshake(address, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    if isinstance(error, ssl.SSLCertVerificationError):
        raise Unavailable(f"ray: the head at {address} uses TLS. Set RAY_USE_TLS=1 here too")


def _check_head_certificate(address: str, pem_path: Path) -> None:
    """Try a handshake with the head, and raise Unavailable if its TLS does not fit ours.

    ``pem_path`` holds our certificate and the cluster's authority. Other errors, such as a timeout,
    are left to Ray.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(pem_path)
    context.load_cert_chain(pem_path)
    error = _try_handshake(address, context)
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _HOST_MISMATCHES:
            raise Unavailable(
                f"ray: the head's certificate is not valid for {address}. "
                "Use the address that `keepstep head` has printed"
            )
        remedy = (
            "Join again with a line from `keepstep node add`. "
            f"With `keepstep head`, {TOKEN} must be the same as on the head"
        )
        raise Unavailable(
            f"ray: the head at {address} has the certificate of another cluster. {remedy}"
        )
    if _is_plain_answer(error):
        raise Unavailable(
            f"ray: the head at {address} does not answer with TLS. "
            "Start `keepstep head` with RAY_USE_TLS=1 too"
        )


def _is_plain_answer(error: OSError | None) -> bool:
    """Return whether a handshake failed because the other side does not speak TLS."""
    return isinstance(error, ssl.SSLError | ConnectionResetError) and not isinstance(
        error, ssl.SSLCertVerificationError
    )


def _try_handshake(address: str, context: ssl.SSLContext) -> OSError | None:
    """Try a TLS handshake with host:port, and return its error, or None if it worked."""
    host, port = split_address(address)
    context.set_alpn_protocols(["h2"])  # Ray speaks gRPC, which needs HTTP/2
    try:
        with socket.create_connection((host, port), HANDSHAKE_S) as connection:
            context.wrap_socket(connection, server_hostname=host).close()
    except OSError as error:
        return error
    return None
