"""Poll the Queue page's queries on a browser's schedule, as one signed-in user."""

import asyncio
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import access_pb2
from raftalloc.client.model.access import generate_token

if TYPE_CHECKING:
    import aiohttp

    from raftalloc.client.client import Client

QUERIES: Final[dict[str, dict[str, Any]]] = {
    "identity": {},
    "limits": {},
    "queue": {"without_estimates": True},
    "queue_estimates": {},
    "queue_reasons": {},
    "queue_settings": {},
    "shortages": {"with_shortages": True},
}
_BROWSER_DELAY_SECONDS: Final = 0.125


class Viewer:
    """A user with a token of their own, so that the UI's server shares no results with others."""

    def __init__(self, http: aiohttp.ClientSession, origin: str) -> None:
        self._http = http
        self._origin = origin
        self._headers = {"Origin": origin}

    async def sign_in(self, client: Client, principal: str) -> None:
        token = generate_token()
        binding = access_pb2.Binding(principal=principal, role="viewer")
        await client.access.bind(access_pb2.BindRequest(binding=binding))
        await client.access.issue_token(
            access_pb2.IssueTokenRequest(principal=principal, token=token, ttl_ms=3_600_000)
        )
        reply = await self._post("sign-in", {"token": token})
        self._headers["Authorization"] = f"Session {reply['data']['session']}"

    async def load(self) -> None:
        await asyncio.gather(*(self._post(f"query/{name}", each) for name, each in QUERIES.items()))

    async def keep_open(self, delay_seconds: float) -> None:
        """Open the page after a delay, and poll until cancelled."""
        await asyncio.sleep(delay_seconds)
        await asyncio.gather(*map(self._poll, QUERIES))

    async def _poll(self, name: str) -> None:
        while True:
            reply = await self._post(f"query/{name}", QUERIES[name])
            await asyncio.sleep(reply["lifetime_ms"] / 1000 + _BROWSER_DELAY_SECONDS)

    async def _post(self, path: str, body: dict[str, Any]) -> Any:
        url = f"{self._origin}/api/{path}"
        async with self._http.post(url, json=body, headers=self._headers) as response:
            reply = await response.json()
        assert "error" not in reply, (path, reply)
        return reply
