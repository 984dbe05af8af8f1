"""An HTTP client whose every retry takes a permit. With pydantic-ai, pass it as `http_client`."""

import httpx2
from pydantic_ai.retries import AsyncHTTPX2TenacityTransport, RetryConfig, wait_retry_after
from tenacity import retry_if_exception_type, stop_after_attempt

from raftalloc.integrations.llm import rate_limited


def raise_if_temporary(response):
    is_temporary = response.status_code == 429 or response.is_server_error
    if is_temporary and response.headers.get("x-should-retry") != "false":
        response.raise_for_status()


def retrying_client(limiter):
    retries = RetryConfig(
        retry=retry_if_exception_type(httpx2.HTTPStatusError),
        wait=wait_retry_after(max_wait=60),
        stop=stop_after_attempt(5),
        reraise=True,
    )
    limited = rate_limited(httpx2.AsyncHTTPTransport(), limiter)
    transport = AsyncHTTPX2TenacityTransport(retries, limited, raise_if_temporary)
    return httpx2.AsyncClient(transport=transport, timeout=600)
