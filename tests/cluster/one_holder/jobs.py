"""Start the holders and the MCP server, and find overlaps in their records."""

import itertools
import json
import subprocess
import time
from pathlib import Path

from tests.cluster.one_holder import programs
from tools.support.forking.programs import python_with

_MODULES = (programs.__name__, "raftalloc.server.embedded", "raftalloc.integrations.mcp.server")
_LAUNCH = (*python_with(*_MODULES), "-m", programs.__name__)
# `run` itself ends this job when its grant is lost. `read` fails with 1 only at the end of its input.
_SHELL_JOB = """
use() { echo "$CUDA_VISIBLE_DEVICES $(date +%s%N)" >>"$0"; }
use; echo granted
until read -r -t 0.2; [ $? = 1 ]; do use; done
"""


class Failure(Exception):
    """A step failed with this message."""


def launch(log: Path, *words):
    with log.open("w") as stderr:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
        return subprocess.Popen([*_LAUNCH, *map(str, words)], text=True, **pipes)


class Job:
    """A process that holds a unit. Construction raises Failure if it gets none."""

    def __init__(self, kind: str, record: Path, wait_s: int):
        self.has_lease = kind != "spec"
        words = [kind, record, wait_s]
        if kind == "run":
            waiting = ["--wait", f"{wait_s}s"] if wait_s else []
            words = ["cli", "run", "gpu=1", *waiting, "--", "bash", "-c", _SHELL_JOB, record]
        log = record.with_suffix(".log")
        self.process = launch(log, *words)
        if self.process.stdout.readline() != programs.GRANTED:
            self.end()
            raise Failure(log.read_text())

    def end(self):
        self.process.communicate()


class McpServer:
    """A coding agent's server, which outlives the clusters around it."""

    def __init__(self, log: Path):
        self.process = launch(log, "cli", "mcp")
        self._ids = itertools.count()
        self._grants = {}
        client = {"name": "test", "version": "1"}
        self._request(
            "initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client
        )
        self._send(method="notifications/initialized")

    def acquire(self, record: Path, wait_s: int):
        result = self._call("acquire", resources={"gpu": 1}, wait_seconds=wait_s)
        if result["state"] != "granted":
            self._call("release", id=result["id"])
            raise Failure(f"NO_CAPACITY: {result}")
        self._grants[result["id"]] = record, result["env"]["CUDA_VISIBLE_DEVICES"]
        self.record_uses()

    def record_uses(self):
        """Record the grants that are still valid, and release the others."""
        for grant_id, (record, device) in list(self._grants.items()):
            now = time.time_ns()
            if self._call("explain", id=grant_id)["state"] == "granted":
                programs.record_use(record, device, now)
            else:
                self._release(grant_id)

    def release_all(self):
        for grant_id in list(self._grants):
            self._release(grant_id)

    def _release(self, grant_id):
        self._call("release", id=grant_id)
        del self._grants[grant_id]

    def _call(self, tool, **arguments):
        result = self._request("tools/call", name=tool, arguments=arguments)
        text = result["content"][0]["text"]
        if result.get("isError"):
            raise Failure(text)
        return json.loads(text)

    def _request(self, method, **params):
        self._send(id=next(self._ids), method=method, params=params)
        messages = map(json.loads, self.process.stdout)
        return next(message["result"] for message in messages if "id" in message)

    def _send(self, **message):
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self.process.stdin, flush=True)


def find_overlaps(records: list[Path]) -> list[tuple[str, str]]:
    """Return the pairs of holders that used one unit at the same time."""
    uses = []
    for record in records:
        rows = [line.split() for line in record.read_text().splitlines()]
        device = rows[0][0]
        card = programs.CARDS[int(device)].uuid if device.isdigit() else device
        times = [int(row[1]) for row in rows if len(row) == 2]
        uses.append((card, times[0], times[-1], record.stem))
    return [
        (name, next_name)
        for (card, _, end, name), (next_card, start, _, next_name) in itertools.pairwise(
            sorted(uses)
        )
        if card == next_card and start < end
    ]
