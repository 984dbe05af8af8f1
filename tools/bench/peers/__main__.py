"""The caller process for a peer: `python -m tools.bench.peers {"peer": ..., "ports": [...], ...}`."""

import asyncio
import json
import sys
from typing import Any

from tools.bench.peers import BATCHES, PEERS
from tools.bench.peers.accounts import audit
from tools.bench.support.children import serve_commands
from tools.bench.support.job import drive, drive_batches


async def main(peer: str, ports: list[int], callers: int, batch: int) -> None:
    """Run the job on command, with single requests or in batches of `batch`."""
    if not batch:
        job = await PEERS[peer].connect(ports, callers)
        await serve_commands(lambda _command, arguments: drive(job, callers, **arguments))
        return
    batches = await BATCHES[peer](ports, callers, batch)

    async def handle(command: str, arguments: dict[str, Any]) -> Any:
        if command == "audit":
            return await audit(batches, batch, callers)
        return await drive_batches(batches, batch, callers, **arguments)

    await serve_commands(handle)


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
