"""Take the manual's pictures, or one of every page, from a cluster with 45 days of work."""

import argparse
import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from playwright.async_api import Page, ViewportSize, async_playwright

from raftalloc.cli.local_cluster import LocalCluster
from tools.company.history import WORKFLOW, create_company
from tools.support.browser import SETTLED, launch_options, running_ui

IMAGES: Final = Path(__file__).parent.parent / "docs/images"
LAPTOP: Final = ViewportSize(width=1440, height=900)
PHONE: Final = ViewportSize(width=390, height=844)
TIMEOUT_MS: Final = 120_000
MANUAL: Final = {
    "queue": (".panel", 16),
    "fleet": (".panel:has-text('Free capacity by pool')", 16),
    "workflow": (".timeline", 0),
}
"""Each picture's page, with the element at which it ends and the margin below that."""
ADDRESSES: Final = {
    "node": "node?id=train-1",
    "quota": "quota?name=research",
    "quota-of-tokens": "quota?name=product",
    "try": "try?gpu=8&agent_type=trainer",
    "workflow": f"workflow?id={WORKFLOW}",
    "search": "search?q=train",
    "cost-last-month": "cost?month=last&by=line_item",
    "trends-90d": "trends?range=90d&by=team",
    "tokens-30d": "tokens?range=30d",
    "bottlenecks-30d": "bottlenecks?range=30d",
    "audit-90d": "audit?range=90d",
}
"""The pages that need parameters, and further views of some. The others are at their own names."""


@asynccontextmanager
async def company(directory: Path | None) -> AsyncIterator[LocalCluster]:
    """Yield the running cluster in a directory, or else a temporary one."""
    if directory:
        if not (cluster := LocalCluster.find(directory)):
            raise SystemExit(f"no cluster runs in {directory}; start one with scripts/company")
        yield cluster
        return
    with TemporaryDirectory() as temporary:
        cluster, _ = await create_company(Path(temporary))
        async with cluster:
            yield cluster


@asynccontextmanager
async def signed_in_page(cluster: LocalCluster, executable: str) -> AsyncIterator[Page]:
    with running_ui(cluster) as ui:
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(**launch_options(executable))
            page = await browser.new_page(viewport=LAPTOP)
            page.set_default_timeout(TIMEOUT_MS)
            await page.goto(ui.next_link())
            await page.wait_for_selector(SETTLED)
            yield page


async def visit(page: Page, address: str) -> None:
    navigate = "url => import('/static/router.js').then(router => router.navigate(url))"
    await page.evaluate(navigate, f"/{address}")
    await page.wait_for_selector(SETTLED)
    if address == "queue":  # The estimates follow the rows.
        await page.wait_for_selector("td[data-label='Estimated start'] strong")
        await page.wait_for_selector("main:not(:has-text('being estimated'))")


async def save_manual(page: Page) -> None:
    """Save each page without the navigation, down to its last element."""
    for name, (selector, margin) in MANUAL.items():
        await visit(page, ADDRESSES.get(name, name))
        main = await page.locator("main").bounding_box()
        last = await page.locator(f"main {selector}").last.bounding_box()
        assert main
        assert last
        main["height"] = last["y"] + last["height"] + margin - main["y"]
        await page.screenshot(path=IMAGES / f"ui-{name}.png", clip=main, full_page=True)


async def save_all(page: Page, directory: Path) -> None:
    names = await page.evaluate("import('/static/pages/index.js').then(m => Object.keys(m.PAGES))")
    await visit(page, "allocations")
    allocation = await page.locator("main a[href^='/allocation?']").first.get_attribute("href")
    assert allocation
    addresses = {name: name for name in names} | ADDRESSES | {"allocation": allocation[1:]}
    for name, address in addresses.items():
        await visit(page, address)
        for device, size in (("phone", PHONE), ("laptop", LAPTOP)):
            await page.set_viewport_size(size)
            for _ in range(3):  # Charts follow a resize.
                await page.evaluate("new Promise(requestAnimationFrame)")
            await page.screenshot(path=directory / f"{name}-{device}.png", full_page=True)
    print(f"Saved {2 * len(addresses)} pictures in {directory}.")


async def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/screenshot", description=__doc__)
    parser.add_argument(
        "--all",
        type=Path,
        metavar="DIRECTORY",
        help="instead, save every page there at the widths of a laptop and a phone",
    )
    parser.add_argument(
        "--cluster",
        type=Path,
        metavar="DIRECTORY",
        help="use the cluster that scripts/company has started there, instead of a new one",
    )
    options = parser.parse_args()
    if not (executable := shutil.which("chromium")):
        parser.error("chromium is not on PATH")
    async with company(options.cluster) as cluster, signed_in_page(cluster, executable) as page:
        await (save_all(page, options.all) if options.all else save_manual(page))


if __name__ == "__main__":
    asyncio.run(main())
