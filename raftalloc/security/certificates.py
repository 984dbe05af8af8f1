"""Create and parse X.509 certificates. This is the only module that uses `cryptography`.

Certificates use ECDSA P-256 with SHA-256. A CA signs only leaf certificates, for replicas (server
and client authentication) or clients. Keys are unencrypted so that processes can start unattended;
file permissions protect them.
"""

from __future__ import annotations

import datetime
import ipaddress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftalloc.errors import ConfigError
from raftalloc.security.names import REPLICA, Identity, parse_identity

if TYPE_CHECKING:
    from collections.abc import Sequence

_CLOCK_SKEW: Final = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much to tolerate clock skew."""


@dataclass(frozen=True, slots=True)
class CertificateAndKey:
    """A PEM-encoded certificate and its private key."""

    certificate: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """Parsed certificate fields. Times are in seconds since the Unix epoch."""

    subject: str
    issuer: str
    identity: Identity | None
    is_ca: bool
    addresses: tuple[str, ...]
    serial: str
    not_before_s: int
    not_after_s: int
    fingerprint: str


def create_ca(cluster_id: str, *, now_s: int, days: int) -> CertificateAndKey:
    """Create a self-signed CA that is valid for `days` from `now_s`."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"raftalloc CA of {cluster_id}")])
    public_key = key.public_key()
    builder = (
        _new_builder(now_s, _to_datetime(now_s) + datetime.timedelta(days=days))
        .subject_name(name)
        .issuer_name(name)
        .public_key(public_key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )
    return CertificateAndKey(_certificate_pem(builder.sign(key, hashes.SHA256())), _key_pem(key))


def create_leaf(
    ca: CertificateAndKey, identity: Identity, *, addresses: Sequence[str], now_s: int, days: int
) -> CertificateAndKey:
    """Issue a leaf certificate that expires no later than its CA.

    `addresses` lists a replica's IP addresses and is ignored for clients.
    """
    issuer, issuer_key = _load_certificate(ca.certificate), _load_key(ca.key)
    key = ec.generate_private_key(ec.SECP256R1())
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    key_usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if identity.role == REPLICA:
        ip_addresses = [ipaddress.ip_address(address) for address in addresses]
        names += [x509.IPAddress(address) for address in ip_addresses]
        if any(address.is_loopback for address in ip_addresses):
            names.append(x509.DNSName("localhost"))
        names.append(x509.DNSName(identity.name))
        key_usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    issuer_id = x509.SubjectKeyIdentifier.from_public_key(issuer_key.public_key())
    not_after = min(_to_datetime(now_s) + datetime.timedelta(days=days), issuer.not_valid_after_utc)
    builder = (
        _new_builder(now_s, not_after)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.name)]))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(key_usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_id),
            critical=False,
        )
    )
    return CertificateAndKey(
        _certificate_pem(builder.sign(issuer_key, hashes.SHA256())), _key_pem(key)
    )


def parse_certificates(pem: bytes, path: str) -> list[CertificateInfo]:
    """Parse the certificates of a PEM file in order. Raises `ConfigError` naming `path`."""
    try:
        return [_extract_info(certificate) for certificate in x509.load_pem_x509_certificates(pem)]
    except ValueError as error:
        raise ConfigError(f"{path}: contains no valid certificates: {error}") from error


def is_signed_by(pem: bytes, ca_pem: bytes) -> bool:
    """Return whether any CA in `ca_pem` issued the first certificate in `pem`."""
    certificate = _load_certificate(pem)
    for ca in x509.load_pem_x509_certificates(ca_pem):
        try:
            certificate.verify_directly_issued_by(ca)
        except (ValueError, TypeError, InvalidSignature):
            continue
        return True
    return False


def _new_builder(now_s: int, not_after: datetime.datetime) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .serial_number(x509.random_serial_number())
        .not_valid_before(_to_datetime(now_s) - _CLOCK_SKEW)
        .not_valid_after(not_after)
    )


def _to_datetime(seconds: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(seconds, datetime.UTC)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _extract_info(certificate: x509.Certificate) -> CertificateInfo:
    uris: list[str] = []
    addresses: list[str] = []
    is_ca = False
    for extension in certificate.extensions:
        match extension.value:
            case x509.SubjectAlternativeName() as names:
                uris = names.get_values_for_type(x509.UniformResourceIdentifier)
                addresses = [str(ip) for ip in names.get_values_for_type(x509.IPAddress)]
            case x509.BasicConstraints(ca=ca):
                is_ca = ca
    return CertificateInfo(
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        identity=parse_identity(uris),
        is_ca=is_ca,
        addresses=tuple(addresses),
        serial=f"{certificate.serial_number:x}",
        not_before_s=int(certificate.not_valid_before_utc.timestamp()),
        not_after_s=int(certificate.not_valid_after_utc.timestamp()),
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
    )


def _load_certificate(pem: bytes) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem)


def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise TypeError(f"the CA key must be an EC key, not {type(key).__name__}")
    return key


def _certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
