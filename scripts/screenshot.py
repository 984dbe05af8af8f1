"""Take the README's screenshot: the Queue page of a real replica with the compliance fleet."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from playwright.async_api import Page, async_playwright

from raftalloc import ResourceManager
from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.cli.local_cluster import LocalCluster
from tools.support.browser import SETTLED, launch_options, running_ui

ROOT: Final = Path(__file__).parent.parent
MINUTE_MS: Final = 60_000
POSTGRESQL: Final = "db_connections.postgresql"
REQUESTS: Final = (
    ("data_processor", "data_processor_01", {POSTGRESQL: 10}, 20),
    ("compliance_auditor", "compliance_auditor_01", {POSTGRESQL: 10}, 12),
    ("compliance_auditor", "compliance_auditor_02", {"gpu": 1}, 45),
    ("gap_assessment", "gap_assessment_01", {"cpu": 4}, 30),
    ("risk_analyzer", "risk_analyzer_01", {POSTGRESQL: 4}, 10),
    ("risk_analyzer", "risk_analyzer_02", {"gpu": 1}, 10),
    ("gap_assessment", "gap_assessment_02", {"cpu": 2}, 10),
)
"""Agent type, agent, resources and minutes. The first four start, and the others wait."""


@asynccontextmanager
async def busy_cluster(directory: Path) -> AsyncIterator[LocalCluster]:
    cluster = LocalCluster.create(directory, replicas=1, any_ports=True)
    cluster.start()
    try:
        await cluster.wait_leader()
        async with ResourceManager(endpoints=cluster.endpoints, tls=cluster.tls) as manager:
            await manager.apply_config(ROOT / "examples/compliance/fleet.yaml")
            await manager.set_queue(preemption="none")
            for agent_type, agent_id, resources, minutes in REQUESTS:
                request = AllocateRequest(
                    agent_type=agent_type,
                    agent_id=agent_id,
                    resources={kind: amount * 1000 for kind, amount in resources.items()},
                    duration_ms=minutes * MINUTE_MS,
                    wait_ms=60 * MINUTE_MS,
                )
                await manager.client.allocator.allocate(request)
        yield cluster
    finally:
        await cluster.stop()


@asynccontextmanager
async def signed_in_page(cluster: LocalCluster) -> AsyncIterator[Page]:
    executable = shutil.which("chromium")
    assert executable, "chromium is not on PATH"
    with running_ui(cluster) as ui:
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(**launch_options(executable))
            page = await browser.new_page(viewport={"width": 1440, "height": 900})
            await page.goto(ui.next_link())
            await page.wait_for_selector(SETTLED)
            yield page


async def capture_queue(page: Page, path: Path) -> None:
    await page.get_by_role("link", name="Queue").first.click()
    await page.wait_for_selector(".cause")
    await page.wait_for_selector("td[data-label='Estimated start'] strong")
    main = await page.locator("main").bounding_box()
    panel = await page.locator("main .panel").last.bounding_box()
    assert main
    assert panel
    margin = panel["x"] - main["x"]
    main["height"] = panel["y"] + panel["height"] + margin - main["y"]
    await page.screenshot(path=path, clip=main)


async def main() -> None:
    with TemporaryDirectory() as directory:
        async with busy_cluster(Path(directory)) as cluster, signed_in_page(cluster) as page:
            await capture_queue(page, ROOT / "docs/images/ui-queue.png")


if __name__ == "__main__":
    asyncio.run(main())
