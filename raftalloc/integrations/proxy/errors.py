"""The proxy's own error responses, in the format of the providers."""

from __future__ import annotations

import math
from typing import Final

from raftalloc.errors import Forbidden, RaftallocError, RateLimited, Rejected, Unauthenticated
from raftalloc.integrations.llm.refusals import ErrorResponse, error_response

RETRY_SECONDS_MAX: Final = 60
"""SDKs are told not to retry after a longer delay, which they would ignore or sleep through."""


class ProxyError(Rejected):
    """A call that the proxy ends with an HTTP status."""

    def __init__(self, status: int, code: str, message: str, *, is_temporary: bool = False) -> None:
        super().__init__(code, message)
        self.status = status
        self.is_temporary = is_temporary


def overloaded(problem: str) -> ProxyError:
    return ProxyError(429, "PROXY_OVERLOADED", f"{problem}; retry later", is_temporary=True)


def to_response(error: RaftallocError) -> ErrorResponse:
    """Build the response. Unlike the SDK wrapper's, it invites a retry if one may soon succeed."""
    status, headers, body = error_response(error)
    is_temporary = status == 503
    delay = 1
    match error:
        case ProxyError():
            status = error.status
            is_temporary = error.is_temporary
        case RateLimited():
            delay = max(math.ceil(error.retry_after), 1)
            is_temporary = delay <= RETRY_SECONDS_MAX and error.code != "PROVIDER_BLOCKED"
        case Unauthenticated():
            status = 401
            headers["www-authenticate"] = "Bearer"
        case Forbidden():
            status = 403
    return ErrorResponse(status, {"retry-after": str(delay)} if is_temporary else headers, body)
