"""Find a bearer token, and check that it can be sent safely."""

import ipaddress
import os
import re
from typing import Final

from raftalloc.errors import InvalidRequest

TOKEN_VARIABLE: Final = "RAFTALLOC_TOKEN"
_HEADER_VALUE: Final = re.compile(r"[!-~]{1,256}")


def resolve_token(token: str | None) -> str:
    """Return the token, or that of the environment if it is None. Raises InvalidRequest."""
    name = TOKEN_VARIABLE if token is None else "token"
    value = os.environ.get(TOKEN_VARIABLE, "") if token is None else token
    if not isinstance(value, str) or (value.strip() and not _HEADER_VALUE.fullmatch(value.strip())):
        remedy = "use the value that `raftalloc auth token create` printed"
        raise InvalidRequest(name, "is not a bearer token", remedy)
    return value.strip()


def check_plaintext_allowed(address: str) -> None:
    """Raise InvalidRequest unless a token can be sent to `address` without TLS."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        is_loopback = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_loopback = False
    if not is_loopback:
        problem = f"would be sent to {address} without TLS"
        raise InvalidRequest("token", problem, "set RAFTALLOC_TLS_CA to the cluster's ca.pem")
