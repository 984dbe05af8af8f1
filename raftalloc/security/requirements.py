"""The requirements on a certificate's keys, usages and dates (docs/reference/security.md).

gRPC runs on BoringSSL, which accepts fewer key types than the OpenSSL behind Raft connections, and a
failed handshake tells the rejected side nothing. Each check returns the first requirement that is not
met, or an empty string.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.security.certificates import parse_certificates
from raftalloc.security.expiry import check_dates

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.security.certificates import CertificateInfo

_RSA_BITS: Final = range(2_048, 8_193)
_LEAF_KEYS: Final = ("ECDSA P-256", "ECDSA P-384")
_ISSUER_KEYS: Final = (*_LEAF_KEYS, "ECDSA P-521", "Ed25519")


def check_leaf(info: CertificateInfo, purposes: Sequence[str], now_s: int) -> str:
    """Check a certificate that is presented for `purposes`, such as "clientAuth"."""
    if missing := [purpose for purpose in purposes if purpose not in info.purposes]:
        return f"lacks the extended key usage {' and '.join(missing)}"
    if not info.can_sign:
        return "lacks the key usage digitalSignature"
    return _check_key(info, _LEAF_KEYS) or _check_dates(info, now_s)


def check_issuer(info: CertificateInfo, now_s: int) -> str:
    """Check a root or intermediate CA certificate."""
    problem = _check_key(info, _ISSUER_KEYS) or _check_dates(info, now_s)
    return f"the CA {info.subject} {problem}" if problem else ""


def check_client(pem: bytes, path: str, now_s: int) -> str:
    """Check a client's certificate file. Its CA is known only to the server. Raises `ConfigError`."""
    return check_leaf(parse_certificates(pem, path)[0], ("clientAuth",), now_s)


def _check_key(info: CertificateInfo, accepted: Sequence[str]) -> str:
    algorithm, _, size = info.key_type.partition(" ")
    if info.key_type in accepted or (algorithm == "RSA" and int(size) in _RSA_BITS):
        return ""
    return (
        f"has a key of type {info.key_type}, "
        f"but needs {', '.join(accepted)} or RSA of {_RSA_BITS[0]} to {_RSA_BITS[-1]} bits"
    )


def _check_dates(info: CertificateInfo, now_s: int) -> str:
    return check_dates(info.not_before_s, info.not_after_s, now_s)
