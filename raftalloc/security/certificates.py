"""Create and parse X.509 certificates with `cryptography`.

New certificates use ECDSA P-256. A CA created here signs only leaf certificates, for replicas (server
and client authentication) or clients, but an external RSA, ECDSA or Ed25519 CA can sign them too. Keys
are unencrypted so that processes can start unattended; file permissions protect them.
"""

import datetime
import ipaddress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, PublicKeyAlgorithmOID

from raftalloc.errors import ConfigError
from raftalloc.security.names import REPLICA, Identity, is_ip_address, is_loopback, parse_identity

if TYPE_CHECKING:
    from collections.abc import Sequence

_CLOCK_SKEW: Final = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much to tolerate clock skew."""
_COMMON_NAME_MAX: Final = 64
_CURVE_NAMES: Final = {"secp256r1": "P-256", "secp384r1": "P-384", "secp521r1": "P-521"}
_PURPOSE_NAMES: Final = {
    ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
    ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
}
_PARSE_ERRORS: Final = (
    ValueError,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey


@dataclass(frozen=True, slots=True)
class CertificateAndKey:
    """A PEM-encoded certificate and its private key."""

    certificate: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """Parsed certificate fields. Times are in seconds since the Unix epoch.

    Attributes:
        hosts: The IP addresses and DNS names, in the certificate's order.
        serial: The serial number in lowercase hexadecimal.
        key_type: For example "RSA 2048", "ECDSA P-256" or "Ed25519".
        purposes: "clientAuth" and "serverAuth", unless the extended key usage omits them.
        can_sign: Whether the key usage, if present, includes digitalSignature.
    """

    subject: str
    issuer: str
    identity: Identity | None
    is_ca: bool
    uris: tuple[str, ...]
    hosts: tuple[str, ...]
    serial: str
    not_before_s: int
    not_after_s: int
    fingerprint: str
    key_type: str
    purposes: tuple[str, ...]
    can_sign: bool

    def covers(self, host: str) -> bool:
        """Return whether a client that dials this IP address or DNS name accepts the certificate."""
        if is_ip_address(host):
            return str(ipaddress.ip_address(host)) in self.hosts
        name = host.lower().removesuffix(".")
        parent = name.partition(".")[2]
        patterns = {each.lower().removesuffix(".") for each in self.hosts}
        # As in gRPC, a wildcard stands for one label and cannot cover a top-level domain.
        return name in patterns or ("." in parent and f"*.{parent}" in patterns)


def create_ca(cluster_id: str, *, now_s: int, days: int) -> CertificateAndKey:
    """Create a self-signed CA that is valid for `days` from `now_s`."""
    key = ec.generate_private_key(ec.SECP256R1())
    common_name = f"raftalloc CA of {cluster_id}"[:_COMMON_NAME_MAX]
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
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
    ca: CertificateAndKey,
    identity: Identity,
    *,
    addresses: Sequence[str],
    now_s: int,
    days: int,
    extra_hosts: Sequence[str] = (),
) -> CertificateAndKey:
    """Issue a leaf certificate that expires no later than its CA, followed by any intermediates.

    `ca.certificate` starts with the issuer. `addresses` and `extra_hosts` list a replica's IP
    addresses and DNS names, and are ignored for clients.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    key_usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if identity.role == REPLICA:
        names += map(_host_name, _replica_hosts(identity.name, addresses, extra_hosts))
        key_usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    return _sign_leaf(ca, identity.name, names, key_usages, now_s=now_s, days=days)


def create_server_leaf(
    ca: CertificateAndKey, hosts: Sequence[str], *, now_s: int, days: int
) -> CertificateAndKey:
    """Issue the certificate of an HTTPS server. It has no identity, so no replica accepts it."""
    names = list(map(_host_name, hosts))
    key_usages = [ExtendedKeyUsageOID.SERVER_AUTH]
    return _sign_leaf(ca, hosts[0][:_COMMON_NAME_MAX], names, key_usages, now_s=now_s, days=days)


def _sign_leaf(
    ca: CertificateAndKey,
    common_name: str,
    names: Sequence[x509.GeneralName],
    key_usages: Sequence[x509.ObjectIdentifier],
    *,
    now_s: int,
    days: int,
) -> CertificateAndKey:
    issuers = x509.load_pem_x509_certificates(ca.certificate)
    issuer = issuers[0]
    issuer_key = _load_signing_key(ca.key, "the CA key")
    key = ec.generate_private_key(ec.SECP256R1())
    not_after = min(_to_datetime(now_s) + datetime.timedelta(days=days), issuer.not_valid_after_utc)
    builder = (
        _new_builder(now_s, not_after)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(key_usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(_authority_key_id(issuer, issuer_key), critical=False)
    )
    digest = None if isinstance(issuer_key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    intermediates = _issuer_path(issuer, [], issuers[1:])
    chain = [builder.sign(issuer_key, digest), issuer, *intermediates]
    pem = b"".join(
        _certificate_pem(each) for each in chain if each is chain[0] or not _is_root(each)
    )
    return CertificateAndKey(pem, _key_pem(key))


def find_extra_hosts(info: CertificateInfo) -> tuple[str, ...]:
    """Return the `extra_hosts` that `create_leaf` put in a replica's certificate."""
    if info.identity is None or info.identity.name not in info.hosts:
        return ()
    return info.hosts[info.hosts.index(info.identity.name) + 1 :]


def select_issuer(ca: CertificateAndKey, ca_path: str, key_path: str) -> CertificateAndKey:
    """Move the CA certificate that belongs to the key to the front. Raises `ConfigError`."""
    public_key = _load_signing_key(ca.key, key_path).public_key()
    bundle = x509.load_pem_x509_certificates(ca.certificate)
    matching = [
        each
        for each in bundle
        if _key_type(each) != "unknown"
        and each.public_key() == public_key
        and _extract_info(each).is_ca
    ]
    if not matching:
        raise ConfigError(
            f"{key_path}: is not the key of a CA certificate in {ca_path}; "
            "add the issuing CA's certificate to that file, or restore the matching key"
        )
    issuer = max(matching, key=lambda each: each.not_valid_after_utc)
    ordered = [issuer, *(each for each in bundle if each is not issuer)]
    return CertificateAndKey(b"".join(map(_certificate_pem, ordered)), ca.key)


def is_matching_key(pair: CertificateAndKey) -> bool:
    """Return whether both parts are readable and the key belongs to the first certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(pair.certificate)
        return _load_signing_key(pair.key, "the key").public_key() == certificate.public_key()
    except (*_PARSE_ERRORS, UnsupportedAlgorithm, ConfigError):
        return False


def parse_certificates(pem: bytes, path: str) -> list[CertificateInfo]:
    """Parse the certificates of a PEM file in order. Raises `ConfigError` naming `path`."""
    try:
        return [_extract_info(certificate) for certificate in x509.load_pem_x509_certificates(pem)]
    except _PARSE_ERRORS as error:
        raise ConfigError(f"{path}: contains no valid certificates: {error}") from error


def find_issuers(pem: bytes, ca_pem: bytes) -> list[CertificateInfo]:
    """Return the issuers of the first certificate in `pem`, up to a CA in `ca_pem`.

    The rest of `pem` supplies intermediates. The list is empty if no path exists. Only names and
    signatures are compared; the TLS handshake checks validity periods and constraints.
    """
    leaf, *intermediates = x509.load_pem_x509_certificates(pem)
    trusted = x509.load_pem_x509_certificates(ca_pem)
    path = _issuer_path(leaf, trusted, intermediates)
    return [_extract_info(each) for each in path] if path and path[-1] in trusted else []


def _issuer_path(
    certificate: x509.Certificate,
    trusted: Sequence[x509.Certificate],
    others: Sequence[x509.Certificate],
) -> list[x509.Certificate]:
    """Follow issuers until a trusted one, preferring trusted and then longer-lived candidates."""
    path = [certificate]
    while issuers := [
        each for each in (*trusted, *others) if each not in path and _is_issuer(each, path[-1])
    ]:
        path.append(max(issuers, key=lambda each: (each in trusted, each.not_valid_after_utc)))
        if path[-1] in trusted:
            break
    return path[1:]


def _is_issuer(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _is_root(certificate: x509.Certificate) -> bool:
    return _is_issuer(certificate, certificate)


def _replica_hosts(name: str, addresses: Sequence[str], extra_hosts: Sequence[str]) -> list[str]:
    """List the configured hosts, the replica id and the extra hosts.

    The id separates the two groups, so that a renewal can keep the extra hosts.
    """
    hosts = [host for host in addresses if host != name]
    if any(map(is_loopback, hosts)):
        hosts.append("localhost")
    return list(dict.fromkeys([*hosts, name, *extra_hosts]))


def _host_name(host: str) -> x509.GeneralName:
    return x509.IPAddress(ipaddress.ip_address(host)) if is_ip_address(host) else x509.DNSName(host)


def _authority_key_id(issuer: x509.Certificate, key: _SigningKey) -> x509.AuthorityKeyIdentifier:
    """Copy the issuer's key identifier, which other tools may have derived differently."""
    try:
        key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id)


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
    hosts: list[str] = []
    is_ca = False
    can_sign = True
    purposes = list(_PURPOSE_NAMES.values())
    for extension in certificate.extensions:
        match extension.value:
            case x509.SubjectAlternativeName() as names:
                uris = names.get_values_for_type(x509.UniformResourceIdentifier)
                hosts = [
                    str(name.value)
                    for name in names
                    if isinstance(name, x509.IPAddress | x509.DNSName)
                ]
            case x509.BasicConstraints(ca=ca):
                is_ca = ca
            case x509.KeyUsage(digital_signature=allowed):
                can_sign = allowed
            case x509.ExtendedKeyUsage() as usages:
                purposes = [name for oid, name in _PURPOSE_NAMES.items() if oid in usages]
    return CertificateInfo(
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        identity=parse_identity(uris),
        is_ca=is_ca,
        uris=tuple(uris),
        hosts=tuple(hosts),
        serial=f"{certificate.serial_number:x}",
        not_before_s=int(certificate.not_valid_before_utc.timestamp()),
        not_after_s=int(certificate.not_valid_after_utc.timestamp()),
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        key_type=_key_type(certificate),
        purposes=tuple(purposes),
        can_sign=can_sign,
    )


def _key_type(certificate: x509.Certificate) -> str:
    try:
        key = certificate.public_key()
    except UnsupportedAlgorithm, ValueError:
        return "unknown"
    if certificate.public_key_algorithm_oid == PublicKeyAlgorithmOID.RSASSA_PSS:
        return "RSA-PSS"
    if isinstance(key, rsa.RSAPublicKey):
        return f"RSA {key.key_size}"
    if isinstance(key, ec.EllipticCurvePublicKey):
        return f"ECDSA {_CURVE_NAMES.get(key.curve.name, key.curve.name)}"
    return type(key).__name__.removesuffix("PublicKey")


def _load_signing_key(pem: bytes, path: str) -> _SigningKey:
    try:
        key = serialization.load_pem_private_key(pem, None)
    except TypeError as error:
        raise ConfigError(f"{path}: is encrypted; decrypt it with `openssl pkey`") from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path}: is not a PEM private key; restore the CA key") from error
    if not isinstance(key, _SigningKey):
        kind = type(key).__name__.removesuffix("PrivateKey")
        raise ConfigError(f"{path}: {kind} keys are not supported; use an RSA, ECDSA or Ed25519 CA")
    return key


def _certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
