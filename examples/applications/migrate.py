"""Follow an allocation to another node when its own is drained."""

import asyncio

from raftalloc import ResourceManager


async def main():
    async with ResourceManager(data_dir="data") as manager:
        await manager.register_node("east", {"cpu": 4})
        await manager.register_node("west", {"cpu": 4})
        async with manager.acquire(cpu=2, agent_id="indexer") as held:
            await manager.drain(held.node_id, deadline="+10m")  # usually done by an operator
            move = await held.wait_moved()
            print("moving from", move.old_node_id, "to", move.new_node_id)
            await held.finish_move()


asyncio.run(main())
