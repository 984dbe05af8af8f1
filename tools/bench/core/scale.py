"""How the cost of a grant grows, up to 100,000 nodes and 1,000,000 live allocations.

Figures are CPU time per request for a batch of simple requests and their releases, from decoding
the entry to encoding its events. The live allocations are small, leased and held by the same
agents. A ratio of 1 means logarithmic growth.
"""

import math
import time
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import MEDIUM, Allocate, CommandEnvelope, Entry, Origin, Release
from raftalloc.core.model.records import DONE, GRANTED
from tools.bench.core.kernel import BATCH, TYPES, build_state
from tools.bench.registry import Bench, Context

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State
    from tools.bench.figures import Figures

NAME: Final = "scale"
FLEETS: Final = (1_000, 10_000, 100_000)
LIVE: Final = (1_000, 10_000, 100_000, 1_000_000)
LIVE_ON: Final = 10_000
"""The number of nodes while the number of live allocations varies."""
_FILL: Final = 10_000
_ROUNDS: Final = 5


def measure(context: Context) -> None:
    """Vary the fleet size, then the number of live allocations."""
    if not KERNEL.load():
        context.log("numba is not installed: run scripts/install")
        return
    fleets, lives = (FLEETS[:2], LIVE[:2]) if context.quick else (FLEETS, LIVE)
    for _ in range(context.runs):
        for nodes in fleets:
            context.log(f"{nodes} nodes")
            _measure(Load(*build_state(nodes)), LIVE[0], context.figures, f"{nodes} nodes")
        load = Load(*build_state(LIVE_ON))
        for live in lives:
            context.log(f"{live} live allocations")
            _measure(load, live, context.figures, f"{live} live")


def _measure(load: Load, live: int, figures: Figures, case: str) -> None:
    """Record the best of several rounds, to exclude interference from other processes."""
    load.fill(live)
    load.round()  # The first round grows the tables.
    figures.add(NAME, case, min(load.round() for _ in range(_ROUNDS)), "us/grant")


class Load:
    """Sends requests to an in-process state machine, in a session."""

    def __init__(self, state: State, session: int) -> None:
        self._state = state
        self._session = session
        self._sequence = 0
        self._live = 0

    def fill(self, live: int) -> None:
        """Allocate until the target number of allocations is live."""
        while self._live < live:
            count = min(_FILL, live - self._live)
            outcomes, _ = self._entry([_request(row) for row in range(count)])
            assert all(outcome.status == GRANTED for outcome in outcomes), outcomes[0]
            self._live += count

    def round(self, count: int = BATCH) -> float:
        """Grant a batch and release it. Return the microseconds per request."""
        requests = [_request(row) for row in range(count)]
        outcomes, granting = self._entry(requests)
        assert all(outcome.status == GRANTED for outcome in outcomes), outcomes[0]
        releases = [
            Release(outcome.subject, outcome.token, request.agent_id)
            for outcome, request in zip(outcomes, requests, strict=True)
        ]
        outcomes, releasing = self._entry(releases)
        assert all(outcome.status == DONE for outcome in outcomes), outcomes[0]
        return (granting + releasing) / count * 1e6

    def _entry(self, commands: Sequence[Command]) -> tuple[Sequence[Outcome], float]:
        """Apply an entry, and return its outcomes and CPU time."""
        first, self._sequence = self._sequence + 1, self._sequence + len(commands)
        requests = [
            CommandEnvelope(command, Origin("bench", self._session, sequence))
            for sequence, command in enumerate(commands, first)
        ]
        data = entries.encode_entry(Entry(2, "bench", requests))
        began = time.process_time()
        applied = apply(self._state, entries.decode_entry(data), self._state.index + 1)
        entries.encode_events(applied.events)
        return applied.outcomes, time.process_time() - began


def _request(row: int) -> Allocate:
    """Build a request small enough for a million to fit."""
    kind = row % TYPES
    return Allocate(
        f"type{kind}_{row % 997}", f"type{kind}", f"flow{row % 30}", MEDIUM,
        (("cpu", 10 + row % 3), ("memory", 10 + row % 7)),
        duration_ms=3_600_000, lease_ttl_ms=60_000,
    )  # fmt: skip


def relate(figures: Figures) -> None:
    """Compare the growth with log n."""
    for dimension, sizes in (("nodes", FLEETS), ("live", LIVE)):
        few = sizes[0]
        for many in sizes[1:]:
            growth = math.log(many) / math.log(few)
            under = [(NAME, f"{few} {dimension}", growth)]
            figures.relate(
                f"{few} to {many} {dimension} / log n", (NAME, f"{many} {dimension}"), under
            )


BENCH: Final = Bench(NAME, "the cost of a grant, by nodes and by live allocations", measure, relate)
