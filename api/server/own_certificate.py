"""Makes the certificate of a server that other machines join, unless one is configured. Clients pin it, so it lasts as long as the host."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from orchestrator.settings import Settings
from workers.system.private_files import replace_private
from workers.system.ray_tls import alternative_name

CERTIFICATE_FILE = "server.crt"
KEY_FILE = "server.key"
_NAME = x509.Name.from_rfc4514_string("CN=KeepStep server")
# A machine with a wrong clock must get far enough to learn that.
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


def with_own_certificate(settings: Settings) -> Settings:
    """Return settings that name a certificate, if other machines join this server.

    Needs the lock of the state folder. Clients pin the certificate, so it lasts as long as the
    host. Its key is not derived from Ray's token. Every node has that token, and must not be
    able to pass for the server."""
    if settings.cluster_host is None or settings.tls_certificate is not None:
        return settings
    certificate_path, key_path = settings.state_dir / CERTIFICATE_FILE, settings.state_dir / KEY_FILE
    host = alternative_name(settings.cluster_host.encode("idna").decode())
    if not (key_path.exists() and _is_for(certificate_path, host)):
        key = ec.generate_private_key(ec.SECP256R1())
        certificate_path.unlink(missing_ok=True)  # or a crash would leave it beside another key
        replace_private(key_path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        replace_private(certificate_path, _sign(key, host))
    return settings.model_copy(update={"tls_certificate": certificate_path, "tls_key": key_path})


def _is_for(path: Path, host: x509.GeneralName) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        return host in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
        return False


def _sign(key: ec.EllipticCurvePrivateKey, host: x509.GeneralName) -> bytes:
    builder = x509.CertificateBuilder().serial_number(x509.random_serial_number())
    builder = builder.issuer_name(_NAME).subject_name(_NAME).public_key(key.public_key())
    builder = builder.not_valid_before(_VALID_FROM).not_valid_after(_VALID_UNTIL)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(x509.SubjectAlternativeName([host]), critical=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
