"""Read the fields of a certificate that revocation and expiry checks need."""

from cryptography import x509


def read_serial_and_expiry(pem: bytes) -> tuple[str, int]:
    """Return the first certificate's serial number in hexadecimal, and its expiry in milliseconds.

    Raises ValueError if there is no certificate.
    """
    certificate = x509.load_pem_x509_certificate(pem)
    return f"{certificate.serial_number:x}", int(certificate.not_valid_after_utc.timestamp() * 1000)
