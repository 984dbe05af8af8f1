"""The proxy's own error responses, in the format of the providers."""

from raftalloc.errors import Forbidden, RaftallocError, Rejected, Unauthenticated
from raftalloc.integrations.llm.providers import ErrorFormat
from raftalloc.integrations.llm.refusals import ErrorResponse, describe_error


class ProxyError(Rejected):
    """A call that the proxy ends with an HTTP status."""

    def __init__(
        self,
        status: int,
        code: str,
        message: str,
        *,
        is_temporary: bool = False,
        headers: dict[str, str] | None = None,
    ) -> None:
        super().__init__(code, message)
        self.headers = headers or {}
        self.status = status
        self.is_temporary = is_temporary


def overloaded(problem: str) -> ProxyError:
    return ProxyError(429, "PROXY_OVERLOADED", f"{problem}; retry later", is_temporary=True)


def to_response(
    error: RaftallocError, error_format: ErrorFormat = ErrorFormat.OPENAI
) -> ErrorResponse:
    """Build the response. Unlike in the SDK wrapper, the caller's API key is a raftalloc token."""
    refusal = describe_error(error)
    match error:
        case ProxyError():
            refusal = refusal._replace(status=error.status, is_temporary=error.is_temporary)
        case Unauthenticated():
            refusal = refusal._replace(status=401)
        case Forbidden():
            refusal = refusal._replace(status=403)
    response = refusal.to_response(error_format)
    if response.status == 401:
        response.headers["www-authenticate"] = "Bearer"
    return response
