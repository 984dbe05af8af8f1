"""A client process that fills a cluster with small allocations, or cycles them in batches."""

import asyncio
import json
import sys
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.client import Client
from raftalloc.security.files import TlsFiles
from tools.bench.support.children import serve_commands
from tools.bench.support.harness import Batches

if TYPE_CHECKING:
    from collections.abc import Sequence

SIZE: Final = 1_000
IN_FLIGHT: Final = 4


class Holder:
    """Requests SIZE allocations per message."""

    def __init__(self, client: Client) -> None:
        """Use allocations small enough for a million to fit on a thousand nodes."""
        self._allocator = client.allocator
        self._batches = Batches(client, SIZE, small=True)

    async def hold(self, count: int) -> int:
        """Allocate and keep the allocations. Return the id of one, or 0."""
        left, held = count, 0

        async def one() -> None:
            nonlocal left, held
            while left > 0:
                left -= SIZE
                response = await self._allocator.apply(self._batches.first)
                if response.allocation_id:  # A retried call reports its outcomes in `others`.
                    held = response.allocation_id[0]

        await asyncio.gather(*(one() for _ in range(IN_FLIGHT)))
        return held

    async def cycle(self, count: int) -> None:
        """Allocate, and release each allocation again."""
        left = count

        async def one() -> None:
            nonlocal left
            held = await self._allocator.apply(self._batches.first)
            while (left := left - SIZE) > 0:
                held = await self._allocator.apply(self._batches.next(held))
            await self._allocator.apply(self._batches.next(held, last=True))

        await asyncio.gather(*(one() for _ in range(IN_FLIGHT)))


async def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    endpoints: Sequence[str] = options["endpoints"]
    async with Client(
        endpoints, tls=TlsFiles(*options["tls"]), timeout=50, attempt_timeout=25
    ) as client:
        holder = Holder(client)

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            return await getattr(holder, command)(**arguments)

        await serve_commands(handle)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
