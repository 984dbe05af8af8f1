"""The README's agent as a process, with no other imports, for measuring its memory."""

import asyncio
import json
import sys
from typing import Any

from raftalloc import ResourceManager, ResourceRequest
from tools.bench.support.children import serve_commands


async def main(endpoints: list[str], tls: str) -> None:
    """Allocate and release on request."""
    manager = ResourceManager(endpoints=endpoints, tls=tls)
    await manager.initialize()

    async def handle(_command: str, _arguments: dict[str, Any]) -> bool:
        request = ResourceRequest(agent_id="agent_1", resources={"cpu": 1})
        async with await manager.allocate_resources(request) as allocation:
            return allocation.success

    await serve_commands(handle)
    await manager.close()


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
