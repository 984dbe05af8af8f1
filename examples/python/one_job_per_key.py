"""Run one job at a time for each key. The key, here a site, is the agent's ID."""

import asyncio

from raftalloc import ResourceManager


async def crawl(manager, site):
    async with manager.acquire(cpu=1, agent_type="site", agent_id=site, wait=True):
        print("start", site)
        await asyncio.sleep(0.1)
        print("end", site)


async def main():
    async with ResourceManager(data_dir="data") as manager:
        await manager.register_node("box", {"cpu": 8})
        await manager.set_quota("site", {}, agent_allocations_max=1)
        sites = ["example.com", "example.com", "example.org"]
        await asyncio.gather(*(crawl(manager, site) for site in sites))


asyncio.run(main())
