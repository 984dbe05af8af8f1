"""An httpx transport built on aiohttp, which uses less CPU per request than httpx's default."""

from contextlib import contextmanager
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import httpx2

if TYPE_CHECKING:
    import ssl
    from collections.abc import AsyncIterator, Iterator


class AiohttpTransport(httpx2.AsyncBaseTransport):
    """Sends requests to one server. The httpx client adds credentials and decodes the content."""

    def __init__(
        self,
        server: str,
        tls: ssl.SSLContext,
        tls_name: str | None = None,
        proxy: str | None = None,
    ) -> None:
        self._tls = tls
        self._proxy = proxy or _find_proxy(server)
        self._tls_name = tls_name if urlsplit(server).scheme == "https" else None
        self._session: aiohttp.ClientSession | None = None

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=self._tls),
                cookie_jar=aiohttp.DummyCookieJar(),
                auto_decompress=False,
                proxy=self._proxy,
                response_class=_Response,
            )
        seconds = request.extensions["timeout"]
        with _translate_errors():
            response = await self._session.request(
                request.method,
                str(request.url),
                headers=request.headers.multi_items(),
                data=request.content or None,
                allow_redirects=False,
                server_hostname=self._tls_name,
                timeout=aiohttp.ClientTimeout(
                    connect=seconds["connect"], sock_read=seconds["read"]
                ),
            )
        return httpx2.Response(
            response.status, headers=response.raw_headers, stream=_Body(response)
        )

    async def aclose(self) -> None:
        if self._session is not None:
            await self._session.close()


class _Response(aiohttp.ClientResponse):
    def close(self) -> None:
        """Abort an unfinished response, because a TLS shutdown would outlive the session."""
        if self.connection and self.connection.transport:
            self.connection.transport.abort()
        super().close()


class _Body(httpx2.AsyncByteStream):
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _translate_errors():
            async for chunk in self._response.content.iter_any():
                yield chunk

    async def aclose(self) -> None:
        self._response.close()


def _find_proxy(server: str) -> str | None:
    """Read the proxy variables once. aiohttp would read them, and ~/.netrc, for every request."""
    url = urlsplit(server)
    proxies = getproxies()
    exemptions = (entry.strip().lower() for entry in proxies.get("no", "").split(","))
    if proxy_bypass(url.netloc) or any(_covers(each, url.hostname or "") for each in exemptions):
        return None
    return proxies.get(url.scheme) or proxies.get("all")


def _covers(exemption: str, host: str) -> bool:
    """Match the `NO_PROXY` entries that kubectl accepts and urllib does not: wildcards and networks."""
    if exemption == "*" or exemption.startswith("*."):
        return host.endswith(exemption[1:])
    try:
        return ip_address(host) in ip_network(exemption, strict=False)
    except ValueError:
        return False


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except aiohttp.ClientError as error:
        raise httpx2.TransportError(str(error) or type(error).__name__) from error
