"""The dates that a client reads without `cryptography` are the ones that the library reads."""

import pytest

from raftalloc.security.certificates import create_ca, parse_certificates
from raftalloc.security.expiry import check_pem_dates


# From 2050 on, a certificate's dates have four-digit years.
@pytest.mark.parametrize(("now_s", "days"), [(9 * 10**8, 1), (2 * 10**9, 36_500), (3 * 10**9, 1)])
def test_certificate_is_valid_exactly_between_its_dates(now_s, days):
    pem = create_ca("c", now_s=now_s, days=days).certificate
    info = parse_certificates(pem, "ca.pem")[0]
    assert "not valid before" in check_pem_dates(pem, info.not_before_s - 1)
    assert check_pem_dates(pem, info.not_before_s) == ""
    assert check_pem_dates(pem, info.not_after_s - 1) == ""
    assert "has expired" in check_pem_dates(pem, info.not_after_s)


@pytest.mark.parametrize("body", [b"", b"A", b"AAAA"])
def test_unreadable_certificate_is_left_to_the_handshake(body):
    assert check_pem_dates(b"-----BEGIN CERTIFICATE-----" + body, 0) == ""
