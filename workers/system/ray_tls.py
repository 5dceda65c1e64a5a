"""Certificates for Ray's mutual TLS, which every holder of Ray's token can issue for itself.

Without TLS, Ray sends its token to whoever listens on the port of a process that has ended. The key
of the certificate authority is derived from the token, so machines need to share nothing else, and
only a process that has the token can pass for one of Ray.

Ray reads the files again for each connection that it opens. So agents and coordinators change to a
client certificate before they give up root. It cannot accept connections, and runs no code without
the token. But it is enough to crash Ray, so they read a job's files through ``open_job_file``.
"""

import ipaddress
import os
import socket
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from keepstep.system.shared_memory import create_memory_file
from workers.system.private_files import private_opener
from workers.system.ray_token import derive_key, is_token_required, read_token

USE_TLS = "RAY_USE_TLS"
AUTHORITY_FILE = "RAY_TLS_CA_CERT"
# One file serves as all three.
FILE_VARIABLES = (AUTHORITY_FILE, "RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY")
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
_AUTHORITY_NAME = x509.Name.from_rfc4514_string("CN=KeepStep cluster")
_PROCESS_NAME = x509.Name.from_rfc4514_string("CN=KeepStep process")
# Certificates never expire, so a wrong clock cannot stop a job. To replace them, change the token.
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


def is_enabled() -> bool:
    return os.environ.get(USE_TLS, "").lower() in ("1", "true")


def needs_certificate() -> bool:
    """Return whether the environment turns TLS on and leaves the certificates to KeepStep."""
    return is_enabled() and not any(os.environ.get(name) for name in FILE_VARIABLES)


def uses_derived_authority() -> bool:
    """Return whether this process's Ray uses TLS with the authority that is derived from its token.

    Raises OSError.
    """
    if not (is_enabled() and is_token_required()):
        return False
    trusted = x509.load_pem_x509_certificates(Path(os.environ[AUTHORITY_FILE]).read_bytes())
    authority = trusted[-1]  # ``issue_pem`` puts it last
    return authority.public_key() == _authority_key(read_token()).public_key()


def list_local_hosts() -> set[str]:
    """Return the names and addresses of this machine."""
    hosts = {*LOOPBACK_HOSTS, socket.gethostname()}
    for addresses in psutil.net_if_addrs().values():
        hosts.update(
            # Drop the interface from an IPv6 address such as fe80::1%eth0.
            entry.address.partition("%")[0]
            for entry in addresses
            if entry.family in (socket.AF_INET, socket.AF_INET6)
        )
    return hosts


def issue_pem(token: str, hosts: Iterable[str] = ()) -> bytes:
    """Return a new private key, its certificate and the authority's certificate, as PEM.

    ``hosts``: the names and addresses under which the holder may accept connections. Without any,
    it can only open them.
    """
    authority_key = _authority_key(token)
    authority = _sign(
        authority_key,
        _AUTHORITY_NAME,
        authority_key,
        [x509.BasicConstraints(ca=True, path_length=0)],
    )

    extensions: list[x509.ExtensionType] = [x509.BasicConstraints(ca=False, path_length=None)]
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    # A certificate can hold only ASCII host names.
    names = [alternative_name(host) for host in hosts if host.isascii()]
    if names:
        extensions.append(x509.SubjectAlternativeName(names))
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    extensions.append(x509.ExtendedKeyUsage(usages))

    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _sign(authority_key, _PROCESS_NAME, key, extensions)
    return (
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        + certificate
        + authority
    )


def write_pem(path: Path, pem: bytes) -> Path:
    """Store a PEM file that only this user can read. Return its absolute path. Raises OSError."""
    path.unlink(missing_ok=True)
    with open(path, "xb", opener=private_opener) as file:
        file.write(pem)
    return path.absolute()


def hold_pem(pem: bytes) -> Path:
    """Keep a PEM file in this process's memory.

    Return a path that works only here, also after a switch of users. Raises OSError.
    """
    descriptor = create_memory_file("ray-tls")
    os.write(descriptor, pem)
    # Make it read-only. Otherwise a job could plant a symlink to this path, and so trick its agent
    # into overwriting the file with another certificate authority.
    os.fchmod(descriptor, 0o444)
    return Path(f"/proc/self/fd/{descriptor}")


def tls_variables(pem_path: Path) -> dict[str, str]:
    """Return the environment that makes Ray use this PEM file."""
    return {USE_TLS: "1"} | dict.fromkeys(FILE_VARIABLES, str(pem_path))


def use_client_certificate(token: str) -> None:
    """Make this worker of Ray open its later connections with a client certificate.

    Its server keeps its own. Raises OSError. Call this before the worker makes calls or receives an
    actor's handle: Ray's settings have no lock.
    """
    from ray._raylet import Config  # type: ignore[attr-defined]

    os.environ.update(tls_variables(hold_pem(issue_pem(token))))
    Config.initialize("")  # reads the environment again


def _authority_key(token: str) -> ec.EllipticCurvePrivateKey:
    # 248 bits are always below the order of the curve.
    secret = derive_key(token, "certificate authority")[:31]
    return ec.derive_private_key(int.from_bytes(secret), ec.SECP256R1())


def alternative_name(host: str) -> x509.GeneralName:
    """Return a host as a certificate names it: as an IP address if it is one, else as a name."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _sign(
    authority_key: ec.EllipticCurvePrivateKey,
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    extensions: Sequence[x509.ExtensionType],
) -> bytes:
    """Return the PEM of a certificate for ``key``, signed by the authority."""
    builder = x509.CertificateBuilder().serial_number(x509.random_serial_number())
    builder = (
        builder.issuer_name(_AUTHORITY_NAME).subject_name(subject).public_key(key.public_key())
    )
    builder = builder.not_valid_before(_VALID_FROM).not_valid_after(_VALID_UNTIL)
    for extension in extensions:
        builder = builder.add_extension(
            extension, critical=isinstance(extension, x509.BasicConstraints)
        )
    return builder.sign(authority_key, hashes.SHA256()).public_bytes(Encoding.PEM)
