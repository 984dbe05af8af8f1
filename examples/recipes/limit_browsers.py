"""Crawl twenty pages with at most four browsers open. `browser` is a custom resource kind."""

import asyncio
import tempfile

from raftalloc import ResourceManager


async def main(manager: ResourceManager) -> None:
    open_pages: set[int] = set()

    @manager.requires(browser=1, agent_id="crawler", wait=True)
    async def crawl(page: int) -> int:
        open_pages.add(page)  # Start a browser here, for example with Playwright.
        await asyncio.sleep(0.5)
        open_count = len(open_pages)
        open_pages.remove(page)
        return open_count

    async with manager:
        await manager.register_node("box", {"cpu": 8, "browser": 4})
        counts = await asyncio.gather(*map(crawl, range(20)))
    print(f"crawled {len(counts)} pages with at most {max(counts)} browsers")


with tempfile.TemporaryDirectory() as directory:
    asyncio.run(main(ResourceManager(data_dir=directory)))
