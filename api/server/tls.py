"""Makes the server's own certificate."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from orchestrator.settings import ServerSettings
from workers.system.private_files import replace_private
from workers.system.ray_tls import alternative_name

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
    except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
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
