"""Start `raftalloc ui` and Chromium, for the browser tests and the benchmark."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.cli.local_cluster import LocalCluster

SETTLED = "#app[aria-busy=false]"
"""Matches once every query of the page has been answered."""
FIND_CLIPPED = """async () => {
  for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame); // Charts follow a resize.
  const clipped = [];
  const walker = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const text = walker.currentNode;
    if (!/[0-9]/.test(text.data) || text.parentElement.closest("option, .name, .clamp, .u-label, .chip bdi")) continue;
    const range = new Range();
    range.selectNode(text);
    const box = range.getBoundingClientRect();
    for (let parent = text.parentElement; parent && box.width; parent = parent.parentElement) {
      const edge = parent.getBoundingClientRect();
      const confines = getComputedStyle(parent).overflowX !== "visible" || parent.matches(".panel, .tile, body");
      if (confines && (box.right > edge.right + 1 || box.left < edge.left - 1)) clipped.push(text.data);
    }
  }
  return clipped;
}"""
"""Lists the texts with digits that cross the edge of their box. Names may have an ellipsis."""
FIND_OVERPRINTED = """async () => {
  scrollTo(0, 0); // The sticky header covers what is scrolled under it.
  for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame);
  const boxes = [];
  const walker = document.createTreeWalker(document.querySelector(".shell"), NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const text = walker.currentNode;
    if (!text.data.trim() || text.parentElement.closest("option, .skip, .age, .clamp")) continue;
    const range = new Range();
    range.selectNode(text);
    const edge = text.parentElement.closest(".name, .chip, .u-label, .user > *, .track small");
    const limit = edge?.getBoundingClientRect() ?? { left: -Infinity, right: Infinity };
    for (const { left, right, top, bottom } of range.getClientRects()) {
      boxes.push({ text, left: Math.max(left, limit.left), right: Math.min(right, limit.right), top, bottom });
    }
  }
  const overlap = (a, b, low, high) => Math.min(a[high], b[high]) - Math.max(a[low], b[low]);
  const collide = (a, b) => overlap(a, b, "left", "right") > 1 && overlap(a, b, "top", "bottom") > 5;
  const covered = (a, at) => boxes.slice(at + 1).filter((b) => a.text !== b.text && collide(a, b));
  const pairs = boxes.flatMap((a, at) => covered(a, at).map((b) => `${a.text.data} / ${b.text.data}`));
  const spills = (cell) => parseFloat(getComputedStyle(cell, "::before").height) > cell.clientHeight;
  return [...pairs, ...[...document.querySelectorAll("main td")].filter(spills).map((cell) => cell.dataset.label)];
}"""
"""Lists the texts that cover each other, and the labels that are taller than their table cell."""


def launch_options(executable: str) -> dict[str, object]:
    """Return Playwright's options for a Chromium that can reach only loopback."""
    return {
        "executable_path": executable,
        "chromium_sandbox": os.geteuid() != 0,
        "args": [
            "--disable-background-networking",
            "--disable-gpu",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ],
    }


class UiProcess:
    """A running `raftalloc ui`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.origin = ""

    def next_link(self) -> str:
        """Return the next sign-in link. A new one is printed after each use."""
        url = json.loads(self.process.stdout.readline())["url"]
        self.origin = url.partition("/#")[0]
        return url


@contextmanager
def running_ui(cluster: LocalCluster) -> Iterator[UiProcess]:
    command = [sys.executable, "-c", "from raftalloc.cli.main import main; main()"]
    environment = {
        **os.environ,
        "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": str(cluster.config.tls.directory),
    }
    with subprocess.Popen(
        [*command, "ui", "--port", "0", "--json"],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield UiProcess(process)
        finally:
            process.terminate()
