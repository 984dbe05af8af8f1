"""Sign data with a replica's TLS key, and verify it against the CA.

RSA keys use PKCS #1 v1.5 and ECDSA keys DER signatures, both over SHA-256.
"""

from functools import lru_cache
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from raftalloc.errors import ConfigError
from raftalloc.security.certificates import find_issuers, parse_certificates

if TYPE_CHECKING:
    from raftalloc.security.files import Pem
    from raftalloc.security.names import Identity


class TlsKey:
    """A private key and its certificate chain, in PEM."""

    def __init__(self, pem: Pem) -> None:
        # Serialize again, because the file may also hold the private key.
        self.certificates = "".join(
            each.public_bytes(serialization.Encoding.PEM).decode()
            for each in x509.load_pem_x509_certificates(pem.certificate)
        )
        self._key = serialization.load_pem_private_key(pem.key, None)

    def sign(self, message: bytes) -> bytes:
        """Return the signature of a message. Raises ConfigError for an unsupported key."""
        match self._key:
            case rsa.RSAPrivateKey():
                return self._key.sign(message, padding.PKCS1v15(), hashes.SHA256())
            case ec.EllipticCurvePrivateKey():
                return self._key.sign(message, ec.ECDSA(hashes.SHA256()))
            case ed25519.Ed25519PrivateKey():
                return self._key.sign(message)
            case _:
                raise ConfigError("cannot sign with the replica's key; use ECDSA, RSA or Ed25519")


@lru_cache(maxsize=1)
def load_key(pem: Pem) -> TlsKey:
    """Parse TLS files. The result is cached, because checking an RSA key is slow."""
    return TlsKey(pem)


def check_signature(certificates: str, message: bytes, signature: bytes) -> None:
    """Raise ValueError unless the first certificate's key signed the message."""
    try:
        match key := x509.load_pem_x509_certificate(certificates.encode()).public_key():
            case rsa.RSAPublicKey():
                key.verify(signature, message, padding.PKCS1v15(), hashes.SHA256())
            case ec.EllipticCurvePublicKey():
                key.verify(signature, message, ec.ECDSA(hashes.SHA256()))
            case ed25519.Ed25519PublicKey():
                key.verify(signature, message)
            case _:
                raise InvalidSignature
    except InvalidSignature, UnsupportedAlgorithm, ValueError, x509.InvalidVersion:
        raise ValueError("its signature does not match") from None


def check_signer(certificates: str, ca_pem: bytes, at_s: int) -> Identity:
    """Return the first certificate's identity if a CA vouched for it at `at_s`.

    Raises ValueError with a phrase that follows "the certificate".
    """
    try:
        leaf = parse_certificates(certificates.encode(), "certificates")[0]
        issuers = find_issuers(certificates.encode(), ca_pem)
    except (ConfigError, x509.DuplicateExtension, x509.InvalidVersion) as error:
        raise ValueError("is malformed") from error
    # Any key can sign a certificate, including a client's. Only a CA's signature counts.
    if not issuers or not all(each.is_ca for each in issuers):
        raise ValueError("was not issued by a trusted CA")
    if not all(each.not_before_s <= at_s <= each.not_after_s for each in (leaf, *issuers)):
        raise ValueError("or one of its issuers was not valid at the time of signing")
    if leaf.identity is None:
        raise ValueError("has no raftalloc identity")
    return leaf.identity
