"""Certificates as other tools issue them: intermediates, other key types and empty subjects."""

import datetime
import ipaddress
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftalloc.security.files import TlsFiles
from tools.support.certificates import now_s

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH
N1 = "spiffe://raftalloc/g/replica/n1"
KEYS: dict[str, Any] = {
    "p256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "p384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "p521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "rsa": lambda: rsa.generate_private_key(65_537, 2_048),
    "rsa1024": lambda: rsa.generate_private_key(65_537, 1_024),
    "ed25519": ed25519.Ed25519PrivateKey.generate,
    "ed448": ed448.Ed448PrivateKey.generate,
}


@dataclass(frozen=True)
class Certificate:
    x509: x509.Certificate
    key: Any

    @property
    def pem(self) -> bytes:
        return self.x509.public_bytes(serialization.Encoding.PEM)

    @property
    def not_after_s(self) -> int:
        return int(self.x509.not_valid_after_utc.timestamp())

    def key_pem(self, password: bytes = b"") -> bytes:
        """Encode the key as cert-manager does: PKCS #1 or SEC 1 where possible."""
        formats = serialization.PrivateFormat
        return self.key.private_bytes(
            serialization.Encoding.PEM,
            formats.PKCS8 if _is_edwards(self.key) else formats.TraditionalOpenSSL,
            serialization.BestAvailableEncryption(password)
            if password
            else serialization.NoEncryption(),
        )


def issue_ca(
    name: str,
    issuer: Certificate | None = None,
    *,
    key: str = "p256",
    days: int = 400,
    path_length: int | None = None,
    purposes: Sequence[x509.ObjectIdentifier] = (),
) -> Certificate:
    extensions: list[x509.ExtensionType] = [
        x509.BasicConstraints(ca=True, path_length=path_length),
        _key_usage("key_cert_sign"),
        x509.SubjectKeyIdentifier(os.urandom(20)),
        *([x509.ExtendedKeyUsage(purposes)] if purposes else []),
    ]
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    return _sign(subject, issuer, key, (-10, days), extensions)


def issue_leaf(
    issuer: Certificate,
    *,
    uris: Sequence[str] = (N1,),
    names: Sequence[str] = (),
    key: str = "p256",
    days: tuple[int, int] = (-1, 90),
    purposes: Sequence[x509.ObjectIdentifier] = (SERVER, CLIENT),
    usage: str = "digital_signature",
) -> Certificate:
    """Issue a certificate for 127.0.0.1 whose validity starts and ends `days` from now."""
    alternatives = [
        *map(x509.UniformResourceIdentifier, uris),
        *map(x509.DNSName, names),
        x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
    ]
    extensions: list[x509.ExtensionType] = [
        x509.SubjectAlternativeName(alternatives),
        _key_usage(usage),
        *([x509.ExtendedKeyUsage(purposes)] if purposes else []),
    ]
    return _sign(x509.Name([]), issuer, key, days, extensions)


def install(
    directory: Path, chain: Sequence[Certificate], trusted: Sequence[Certificate], name: str = "n1"
) -> TlsFiles:
    """Write the CA file, and a certificate file and key for `name`."""
    directory.mkdir(exist_ok=True)
    (directory / "ca.pem").write_bytes(b"".join(each.pem for each in trusted))
    (directory / f"{name}.pem").write_bytes(b"".join(each.pem for each in chain))
    (directory / f"{name}-key.pem").write_bytes(chain[0].key_pem())
    return TlsFiles.of_client(directory, name)


def _sign(
    subject: x509.Name,
    issuer: Certificate | None,
    key_type: str,
    days: tuple[int, int],
    extensions: Sequence[x509.ExtensionType],
) -> Certificate:
    key = KEYS[key_type]()
    start, end = (datetime.datetime.fromtimestamp(now_s() + n * 86_400, datetime.UTC) for n in days)
    builder = x509.CertificateBuilder(
        issuer.x509.subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        start.replace(tzinfo=None),
        end.replace(tzinfo=None),
    )
    for extension in extensions:
        is_critical = not isinstance(extension, x509.SubjectKeyIdentifier | x509.ExtendedKeyUsage)
        builder = builder.add_extension(extension, critical=is_critical)
    signer = issuer.key if issuer else key
    return Certificate(builder.sign(signer, None if _is_edwards(signer) else hashes.SHA256()), key)


def _is_edwards(key: object) -> bool:
    return isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)


def _key_usage(allowed: str) -> x509.KeyUsage:
    names = (
        "digital_signature", "content_commitment", "key_encipherment", "data_encipherment",
        "key_agreement", "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
    )  # fmt: skip
    return x509.KeyUsage(**{name: name == allowed for name in names})
