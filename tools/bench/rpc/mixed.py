"""The whole allocation lifecycle in columnar batches, at the ratios of a production trace.

In Google's 2011 cluster trace, 2% of tasks never ran, 11% of those that ended were evicted or
failed, and half ran for 19 minutes or longer. So 2% of the requests here fit no node, and each
grant is renewed 4 times, as a 5-minute lease would be. 89% are released, and the other leases
expire. Time is compressed: an allocation lives for its caller's next 5 messages.

`python -m tools.bench.rpc.mixed OPTIONS` runs the caller.
"""

import asyncio
import json
import sys
import time
from collections import Counter, deque
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import allocator_pb2, usage_pb2
from raftalloc.client.client import Client
from raftalloc.security.files import TlsFiles
from tools.bench.consensus import floor
from tools.bench.figures import quantiles_ms
from tools.bench.profiling import parts
from tools.bench.registry import Bench, Context
from tools.bench.support import harness
from tools.bench.support.children import serve_commands
from tools.bench.support.job import AGENTS, WARM_SECONDS, sizes

if TYPE_CHECKING:
    from tools.bench.figures import Figures

NAME: Final = "mixed"
REQUESTS: Final = 200
"""Requests per message. With renewals and releases, a message has about 1,200 rows."""
UNSATISFIABLE_PERCENT: Final = 2
EXPIRED_PERCENT: Final = 11
RENEWALS: Final = 4
IN_FLIGHT: Final = 4
LEASE_MS: Final = 3_000
"""Also the warm-up time, so that leases expire during the measurement."""
_OUTCOMES: Final = ("granted", "rejected", "renewed", "released", "expired")
Held = tuple[int, int, int]
"""The holder's index among the agents, the allocation id and the fencing token."""


async def measure(context: Context) -> None:
    """Run the load from one process."""
    for run in range(context.runs):
        await floor.measure_once(context)
        async with harness.started(context.directory / f"mixed-{run}") as cluster:
            batches = await cluster.caller("mixed-batches", batch=1_000)
            caller = await cluster.caller("mixed", module="tools.bench.rpc.mixed")
            try:
                while not cluster.is_compiled():
                    await batches.call("load", callers=IN_FLIGHT, seconds=WARM_SECONDS)
                context.log(f"run {run + 1} of {context.runs}")
                await caller.call("load", seconds=LEASE_MS / 1000)
                before = cluster.cpu()
                result = await caller.call("load", seconds=context.seconds)
                spent = {part: total - before[part] for part, total in cluster.cpu().items()}
                await caller.call("wait_expired")
            finally:
                await caller.stop()
                await batches.stop()
            _record(context.figures, result, spent)


def _record(figures: Figures, result: dict[str, Any], spent: dict[str, float]) -> None:
    counts, seconds = result["counts"], result["seconds"]
    total = sum(counts.values())
    figures.add(NAME, "operations_rate", total / seconds, "1/s")
    for outcome in _OUTCOMES:
        figures.add(NAME, f"{outcome}_rate", counts.get(outcome, 0) / seconds, "1/s")
    p50, p99 = quantiles_ms(result["sample"])
    figures.add(NAME, "message_p50", p50, "ms")
    figures.add(NAME, "message_p99", p99, "ms")
    cpu = {"client": result["cpu"], **spent}
    parts.record(figures, NAME, "", cpu, max(1, total), "us/operation")


def relate(figures: Figures) -> None:
    """Compare with the `batch` benchmark if it ran, and with the disk and network baselines."""
    under = [("batch", "1000_rate", 2.0)]
    figures.relate("mixed operations / simple requests", (NAME, "operations_rate"), under)
    floor.relate_rate(figures, "mixed operations", NAME, "operations_rate")


class _Caller:
    """Sends the messages and counts their outcomes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waves: list[deque[list[Held]]] = [deque() for _ in range(IN_FLIGHT)]
        self._forms = [harness.request(agent, *sizes(agent)) for agent in range(AGENTS)]
        self._forms.append(harness.request(0, 1 << 30, 1))
        for form in self._forms:
            form.lease_ttl_ms = LEASE_MS
        self._agents = [form.agent_id for form in self._forms]
        self._request_rows = [
            1 + (AGENTS if row % 100 < UNSATISFIABLE_PERCENT else row % AGENTS)
            for row in range(REQUESTS)
        ]

    async def load(self, seconds: float) -> dict[str, Any]:
        """Keep IN_FLIGHT messages in flight. The next call continues with the allocations still held."""
        clock = time.perf_counter
        latencies: list[float] = []
        counts: Counter[str] = Counter()
        began, cpu = clock(), time.process_time()

        async def one(waves: deque[list[Held]]) -> None:
            while (sent_at := clock()) < began + seconds:
                ending = waves.popleft() if len(waves) > RENEWALS else []
                releases = [held for row, held in enumerate(ending) if row % 100 >= EXPIRED_PERCENT]
                response = await self._client.allocator.apply(self._message(releases, waves))
                latencies.append(clock() - sent_at)
                waves.append(self._granted(response, len(releases)))
                counts.update(_count_outcomes(response), expired=len(ending) - len(releases))

        await asyncio.gather(*map(one, self._waves))
        spent = clock() - began
        cpu = time.process_time() - cpu
        return {"counts": counts, "seconds": spent, "sample": latencies, "cpu": cpu}

    async def wait_expired(self) -> None:
        """Wait until the abandoned allocations have expired. Raises AssertionError."""
        for _ in range(5):  # A leader change would extend the leases.
            await asyncio.sleep(LEASE_MS / 1000 + 1)
            left = await self._client.usage.utilization(usage_pb2.UtilizationRequest())
            if not left.active_allocations:
                break
        assert not left.active_allocations, f"{left.active_allocations} leases have not expired"

    def _message(
        self, releases: list[Held], waves: deque[list[Held]]
    ) -> allocator_pb2.ApplyRequest:
        """Build a message that releases old allocations, requests new ones and renews the rest."""
        renewed = [held for wave in waves for held in wave]
        padding: list[Held] = [(0, 0, 0)] * REQUESTS
        agents, ids, tokens = zip(*releases, *padding, *renewed, strict=True)
        return allocator_pb2.ApplyRequest(
            forms=self._forms,
            agents=self._agents,
            form=[*[0] * len(releases), *self._request_rows, *[-1] * len(renewed)],
            agent=agents,
            allocation_id=ids,
            fencing_token=tokens,
            brief_renewals=True,
        )

    def _granted(self, response: allocator_pb2.ApplyResponse, first: int) -> list[Held]:
        """Return the grants of a message whose requests begin at row `first`."""
        rows = len(response.place)
        ids, tokens = (
            [*column] or [0] * rows for column in (response.allocation_id, response.fencing_token)
        )
        for other in response.others:  # Outcomes of a retried call.
            for granted in other.allocate.granted.allocations:
                ids[other.row], tokens[other.row] = granted.id, granted.fencing_token
        request_rows = slice(first, first + REQUESTS)
        result = zip(self._request_rows, ids[request_rows], tokens[request_rows], strict=True)
        return [(form - 1, number, token) for form, number, token in result if number]


def _count_outcomes(response: allocator_pb2.ApplyResponse) -> Counter[str]:
    """Count the rows by outcome. Raises AssertionError for an unexpected one."""
    places = response.place[:]
    granted = len(places) - places.count(0) - len(response.others)
    renewed = sum(map(bool, response.fencing_token[:])) - granted
    counts = Counter(granted=granted, renewed=renewed, released=places.count(0) - renewed)
    for other in response.others:
        if other.HasField("allocate"):
            rejected = other.allocate.rejected.code
            assert rejected in ("", "UNSATISFIABLE"), other
            counts["rejected" if rejected else "granted"] += 1
        else:
            assert not other.HasField("failure"), other
            counts["renewed" if other.HasField("renew") else "released"] += 1
    return counts


async def main(options: dict[str, Any]) -> None:
    """Serve commands until stdin closes."""
    tls = TlsFiles(*options["tls"])
    async with Client(options["endpoints"], tls=tls, timeout=50, attempt_timeout=25) as client:
        caller = _Caller(client)

        async def handle(command: str, arguments: dict[str, Any]) -> Any:
            return await (caller.load(**arguments) if command == "load" else caller.wait_expired())

        await serve_commands(handle)


BENCH: Final = Bench(
    NAME, "allocate, renew, release, expire and reject at the ratios of a trace", measure, relate
)

if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
