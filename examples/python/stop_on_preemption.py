"""Save at a preemption notice, and stop when the allocation is lost."""

import asyncio

from raftalloc import AllocationLost, ResourceManager


async def save(allocation):
    print("saving before", allocation.preempt_at)


async def main():
    async with ResourceManager(data_dir="data") as manager:
        await manager.register_node("box", {"cpu": 1})
        await manager.set_queue(preemption="lower_priority", grace="2s", min_run=0)
        urgent = manager.acquire(cpu=1, agent_id="check", priority="critical", wait="1m")
        batch = await manager.acquire(cpu=1, agent_id="batch", on_notice=save)
        successor = asyncio.create_task(urgent)
        try:
            async with batch:
                await asyncio.sleep(600)
        except AllocationLost as error:
            print(error.code)  # PREEMPTED
        await successor


asyncio.run(main())
