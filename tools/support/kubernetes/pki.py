"""Certificates for the test control plane. Each is written as NAME.pem and NAME-key.pem."""

from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from raftalloc.cli.replicas.ports import HOST


def create_authority(directory, name, *, key_usage=True):
    """Write a CA, and return the value to pass to `issue`."""
    key = ec.generate_private_key(ec.SECP256R1())
    usage = x509.KeyUsage(True, False, False, False, False, True, True, False, False)
    extensions = [usage] if key_usage else []
    _write(directory, name, key, (name, key), x509.BasicConstraints(True, None), *extensions)
    return name, key


def issue(directory, name, authority, host=None):
    """Write a certificate with the common name `name`, for a client, `host` or loopback."""
    loopback = [x509.DNSName("localhost"), x509.IPAddress(ip_address(HOST))]
    hosts = [x509.DNSName(host)] if host else loopback
    key = ec.generate_private_key(ec.SECP256R1())
    _write(directory, name, key, authority, x509.SubjectAlternativeName(hosts))


def _write(directory, name, key, authority, *extensions):
    issuer, issuer_key = authority
    builder = x509.CertificateBuilder(
        issuer_name=x509.Name.from_rfc4514_string(f"CN={issuer}"),
        subject_name=x509.Name.from_rfc4514_string(f"CN={name}"),
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=datetime(2020, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(2120, 1, 1, tzinfo=UTC),
    )
    for extension in (
        *extensions,
        x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
    ):
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
    pem = serialization.Encoding.PEM
    certificate = builder.sign(issuer_key, hashes.SHA256())
    (directory / f"{name}.pem").write_bytes(certificate.public_bytes(pem))
    style = serialization.PrivateFormat.TraditionalOpenSSL
    private = key.private_bytes(pem, style, serialization.NoEncryption())
    (directory / f"{name}-key.pem").write_bytes(private)
