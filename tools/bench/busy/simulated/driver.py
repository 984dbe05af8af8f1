"""Drive the state machine alone, in simulated time: no RPC, Raft or storage.

Earlier releases run this package too, so it imports only names that they have.
"""

import hashlib
import heapq
import random  # noqa: TID251 - seeded
import time
from collections.abc import Iterable
from typing import Final

from raftalloc.api.v1.simulation_pb2 import WhatIfStep
from raftalloc.core import machine
from raftalloc.core.codec.entries import decode_state, encode_events
from raftalloc.core.model import commands
from raftalloc.core.model.accounting.costs import SetPrices
from raftalloc.core.model.events import Ended, Granted
from raftalloc.core.model.records import REJECTED
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.convert import costs, whatif
from tools.bench.busy.workload import PRICES, Task

BATCH: Final = 50
"""The requests per log entry while a fleet or a queue fills."""
_START_MS: Final = 1_800_000_000_000
_CONVERTER: Final = whatif.StepConverter(default_policy=commands.BEST_FIT, principal="local")


def price_command() -> SetPrices:
    listed = costs.parse_price_list(PRICES.prices)
    return SetPrices(listed.prices, listed.token_prices, listed.currency)


class Driver:
    """A state machine, and the holders of its allocations.

    Attributes:
        grants: The number of grants so far.
        seconds: The CPU time of `machine.apply` so far.
        cpu_allocated: The millicores that are held now.
    """

    def __init__(self, rules: int = RULES_VERSION, snapshot: bytes = b"") -> None:
        """A `snapshot` has its own rules, and its allocations are never released."""
        self.state = decode_state(snapshot) if snapshot else State.genesis()
        self.now_ms = _START_MS
        self.grants = 0
        self.seconds = 0.0
        self.cpu_allocated = 0
        self._hash = hashlib.sha256()
        self._run_ms: dict[str, int] = {}  # By workflow, until the grant.
        self._held: dict[int, Granted] = {}
        self._ends: list[tuple[int, int]] = []  # A heap of times and allocation IDs.
        if not snapshot:
            self.configure(commands.SwitchRules(rules))

    @property
    def waiting(self) -> int:
        return len(self.state.queue.requests)

    @property
    def digest(self) -> str:
        """A hash of all events so far."""
        return self._hash.hexdigest()[:16]

    def configure(self, *steps: WhatIfStep | commands.Command) -> None:
        """Apply each step in an entry of its own, and assert that it is accepted."""
        for step in steps:
            command = self._convert(step) if isinstance(step, WhatIfStep) else step
            (outcome,) = self._apply([command]).outcomes
            assert outcome.status != REJECTED, outcome.rejection

    def set_prices(self) -> None:
        self.configure(price_command())

    def submit(self, *tasks: Task) -> None:
        """Submit tasks in one entry. Only those that do not wait may be rejected."""
        self._run_ms |= {task.request.workflow_id: task.run_ms for task in tasks}
        result = self._apply(self._convert(WhatIfStep(allocate=task.request)) for task in tasks)
        for task, outcome in zip(tasks, result.outcomes, strict=True):
            assert outcome.status != REJECTED or not task.request.wait_ms, outcome.rejection

    def stagger_ends(self, rng: random.Random) -> None:
        """Shorten the running tasks, as if each had already run for part of its time."""
        self._ends = sorted(
            (rng.randint(self.now_ms, end_ms), allocation_id)
            for end_ms, allocation_id in self._ends
        )

    def release_next(self) -> Granted:
        """Advance to the next end of a task, release it, and return its grant."""
        granted = None
        while granted is None:  # Skip the tasks that were preempted.
            self.now_ms, allocation_id = heapq.heappop(self._ends)
            granted = self._held.get(allocation_id)
        self._apply([commands.Release(granted.allocation_id, granted.token, granted.agent_id)])
        return granted

    def _convert(self, step: WhatIfStep) -> commands.Command:
        return _CONVERTER.to_envelope(step, self.state).command

    def _apply(self, batch: Iterable[commands.Command]) -> machine.ApplyResult:
        entry = commands.Entry(self.now_ms, "bench", tuple(map(commands.CommandEnvelope, batch)))
        began = time.thread_time()
        result = machine.apply(self.state, entry, self.state.index + 1)
        self.seconds += time.thread_time() - began
        self._hash.update(encode_events(result.events))
        for record in result.events:
            if isinstance(record.event, Granted):
                self._start(record.event)
            elif isinstance(record.event, Ended):
                self.cpu_allocated -= _millicores(self._held.pop(record.event.allocation_id))
        return result

    def _start(self, granted: Granted) -> None:
        self.grants += 1
        self.cpu_allocated += _millicores(granted)
        self._held[granted.allocation_id] = granted
        if granted.workflow_id in self._run_ms:  # Work from `configure` runs for ever.
            end_ms = self.now_ms + self._run_ms.pop(granted.workflow_id)
            heapq.heappush(self._ends, (end_ms, granted.allocation_id))


def _millicores(granted: Granted) -> int:
    return dict(granted.demand).get("cpu", 0)
