"""Keeps others from posing as the server: guards its port, and makes its TLS certificate.

Clients send their tokens to whoever listens at the port, so a root server keeps other users, such
as jobs, off it. A guard is a bound socket that never listens, so the port refuses connections as a
free one does. With SO_REUSEPORT, only sockets of the same user can bind beside it. The embedded
cluster holds the guards while the server is down.
"""

import errno
import logging
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from orchestrator.settings import ServerSettings
from workers.system.private_files import replace_private
from workers.system.ray_tls import alternative_name

log = logging.getLogger(__name__)

WILDCARDS = {"0.0.0.0", "::"}
IP_FREEBIND = 15  # Linux: bind to an address that this machine lacks


def bind_beside_guards(listener: socket.socket, address: tuple[object, ...]) -> None:
    """Bind to a port that is free or only guarded. Raises OSError."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, os.geteuid() == 0)
    listener.bind(address)
    refuse_other_listeners(listener)


def refuse_other_listeners(listener: socket.socket) -> None:
    """Raise OSError if another socket listens at this one's address.

    With SO_REUSEPORT, the kernel would split the clients between them.
    """
    if not listener.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT):
        return
    host, port = listener.getsockname()[:2]
    listening_addresses = [
        one.laddr for one in psutil.net_connections("tcp") if one.status == psutil.CONN_LISTEN
    ]
    hosts = [address.ip for address in listening_addresses if address and address.port == port]
    overlapping = [other for other in hosts if other == host or WILDCARDS & {other, host}]
    # If our own socket already listens, it is in that list too.
    is_listening = listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    own_count = 1 if is_listening else 0
    if len(overlapping) > own_count:
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


@contextmanager
def guard_port(listener: socket.socket) -> Iterator[list[int]]:
    """As root, guard the listener's port at its address and those of ``localhost``.

    Yield the guards' descriptors.
    """
    listener_host, port = listener.getsockname()[:2]
    hosts = []
    if os.geteuid() == 0:
        # A client of ``localhost`` may try IPv4 or IPv6, so guard both.
        ipv6_host = "::" if listener_host in WILDCARDS else "::1"
        hosts = [listener_host, "127.0.0.1", ipv6_host]
    with ExitStack() as stack:
        guards = []
        for host in dict.fromkeys(hosts):
            try:
                guard = stack.enter_context(
                    socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
                )
                _bind_guard(guard, (host, port))
                guards.append(guard.fileno())
            except OSError as error:
                # Without IPv6, no job can listen there either.
                if error.errno != errno.EAFNOSUPPORT:
                    log.warning(
                        "cannot reserve port %d of %s, so another program may get the tokens "
                        "sent there: %s",
                        port,
                        host,
                        error,
                    )
        yield guards


def _bind_guard(guard: socket.socket, address: tuple[str, int]) -> None:
    """Bind a guard so that only sockets of our own user can share its port. Raises OSError."""
    # Bind even to an address that this machine lacks. Many containers have no ::1, but a job could
    # still listen at the wildcard address ::.
    guard.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, True)
    guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
    try:
        # Try without SO_REUSEADDR first. If all sockets of a port have bound with that option, the
        # kernel may let later ones bind without checking for a conflict.
        guard.bind(address)
    except OSError:
        # Closed connections of another program may still hold the port. Use the option just for
        # this bind, because it would also let other users bind there.
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        guard.bind(address)
        guard.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, False)


CERTIFICATE_FILE = "server.crt"
KEY_FILE = "server.key"
_NAME = x509.Name.from_rfc4514_string("CN=KeepStep server")
# A machine with a wrong clock must get far enough to learn that.
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


def ensure_certificate(settings: ServerSettings) -> ServerSettings:
    """Return settings that name a certificate, and create one if the server needs it.

    It needs one if other machines join it and the admin has set none. Clients trust exactly this
    certificate, so it is reused for as long as the host stays the same. Its key is random, and not
    derived from Ray's token: every node has that token, and must not be able to pass for the
    server. The caller must hold the lock of the state folder.
    """
    if settings.cluster_host is None or settings.tls_certificate is not None:
        return settings
    certificate_path = settings.state_dir / CERTIFICATE_FILE
    key_path = settings.state_dir / KEY_FILE
    host = alternative_name(settings.cluster_host.encode("idna").decode())
    if not (key_path.exists() and _matches_host(certificate_path, host)):
        key = ec.generate_private_key(ec.SECP256R1())
        # Remove the old certificate first, or a crash could leave it beside the new key.
        certificate_path.unlink(missing_ok=True)
        replace_private(
            key_path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )
        replace_private(certificate_path, _create_certificate(key, host))
    return settings.model_copy(update={"tls_certificate": certificate_path, "tls_key": key_path})


def _matches_host(path: Path, host: x509.GeneralName) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return host in names
    except FileNotFoundError, ValueError, x509.ExtensionNotFound:
        return False


def _create_certificate(key: ec.EllipticCurvePrivateKey, host: x509.GeneralName) -> bytes:
    """Return a self-signed certificate for ``host``, in PEM format."""
    builder = x509.CertificateBuilder().serial_number(x509.random_serial_number())
    builder = builder.issuer_name(_NAME).subject_name(_NAME).public_key(key.public_key())
    builder = builder.not_valid_before(_VALID_FROM).not_valid_after(_VALID_UNTIL)
    builder = builder.add_extension(
        x509.BasicConstraints(ca=False, path_length=None), critical=True
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([host]), critical=False)
    builder = builder.add_extension(
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
