"""Measure this machine's GPUs in the background, for the node agent and the reporter of `up`.

A card is idle while none of its engines works. Its idle time grows only over intervals that were
observed: each engine's buffer of samples reaches back to the previous reading, or that reading was a
moment ago. Anything else restarts the count. Some drivers add no samples while a card is idle, so a
buffer need not advance.

Cards without a buffer are polled four times a second rather than left unknown. A reading covers at least
a sixth of a second, so only a very short burst can be missed. A driver that takes seconds gives no idle
times. That includes a card that neither a process nor persistence mode keeps open, as its buffer is
lost. A permanent NVML session would keep it open, but could block MIG changes.
"""

import asyncio
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.agent.card_fill import describe_fill
from raftalloc.agent.devices import measure_gpus, select_usable
from raftalloc.agent.threads import in_daemon_thread
from raftalloc.agent.utilization import smooth
from raftalloc.api.gpu_cards import list_cards
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.rpc.timers import loop_time

if TYPE_CHECKING:
    from raftalloc.agent.devices import Engine, Gpu

UNKNOWN_MS: Final = -1
PAUSE_S: Final = 3.0
POLL_PAUSE_S: Final = 0.25
POLL_GAP_S_MAX: Final = 2.5
"""The longest time between two readings that counts as observed without a buffer."""
FRESH_S: Final = 20.0
"""How long a reading's idle times are reported. It outlasts a round on eight cards that open slowly."""


@dataclass(frozen=True, slots=True)
class _Reading:
    gpu: Gpu
    idle_since: float
    idle_ms: int


class CardMonitor:
    """Holds the latest reading of each card. Keep `run` going as a task.

    Attributes:
        gpus: The cards that the driver showed at the latest reading.
        share: The smoothed mean utilization of the usable cards in thousandths, if all report it.
    """

    def __init__(self) -> None:
        self.gpus: list[Gpu] = []
        self.share: float | None = None
        self._readings: dict[str, _Reading] = {}
        self._read_at = 0.0

    async def run(self) -> None:
        """Measure until cancelled."""
        while True:
            started_at = loop_time()
            await self.measure()
            can_poll = loop_time() - started_at + POLL_PAUSE_S <= POLL_GAP_S_MAX
            must_poll = any(map(_needs_polling, self.gpus))
            await asyncio.sleep(POLL_PAUSE_S if can_poll and must_poll else PAUSE_S)

    async def measure(self) -> None:
        """Read each card once."""
        self.gpus = await in_daemon_thread(measure_gpus)
        now = loop_time()
        self._readings = {gpu.uuid: self._next_reading(gpu, now) for gpu in self.gpus}
        self._update_share(now - self._read_at)
        self._read_at = now

    def describe(self, node: fleet_pb2.Node) -> fleet_pb2.NodeUse:
        """Return the busy cards, their fills and the idle times of this machine's node, without waiting."""
        in_use = {name for gpu in self.gpus if gpu.is_in_use for name in (gpu.index, gpu.uuid)}
        age_s = loop_time() - self._read_at
        fresh = self._readings if age_s <= FRESH_S else {}
        cards = list_cards(node)
        use = fleet_pb2.NodeUse(
            node_id=node.node_id,
            idle_cards=",".join(card.uuid for card in cards),
            idle_age_ms=int(1000 * age_s) if fresh else 0,
        )
        for number, card in enumerate(cards):
            if card.cuda_name in in_use:
                use.busy_devices.append(number)
            # Without a UUID, the holder may have taken the number for another card.
            use.idle_ms.append(fresh[card.uuid].idle_ms if card.uuid in fresh else UNKNOWN_MS)
            # A card whose memory cannot be read is unknown, and not free.
            if card.uuid in fresh and fresh[card.uuid].gpu.memory_bytes:
                use.fills.append(describe_fill(number, fresh[card.uuid].gpu))
        return use

    def _next_reading(self, gpu: Gpu, now: float) -> _Reading:
        previous = self._readings.get(gpu.uuid)
        if gpu.busy_percent:
            return _Reading(gpu, now, 0)
        if previous is None or None in (gpu.busy_percent, previous.gpu.busy_percent):
            return _Reading(gpu, now, UNKNOWN_MS)
        before = previous.gpu.engines
        gap_s = now - self._read_at
        is_covered = gap_s <= FRESH_S and all(
            _reaches_back(engine, before.get(name))
            for name, engine in gpu.engines.items()
            if not engine.is_auxiliary
        )
        if not is_covered and gap_s > POLL_GAP_S_MAX:
            return _Reading(gpu, now, UNKNOWN_MS)
        if any(_has_worked(engine, before.get(name)) for name, engine in gpu.engines.items()):
            return _Reading(gpu, now, 0)
        return _Reading(gpu, previous.idle_since, int(1000 * (now - previous.idle_since)))

    def _update_share(self, elapsed_s: float) -> None:
        gpus = select_usable(self.gpus, os.environ.get("CUDA_VISIBLE_DEVICES"))
        percents = [gpu.busy_percent for gpu in gpus if gpu.busy_percent is not None]
        if gpus and len(percents) == len(gpus):
            self.share = smooth(self.share, 10 * sum(percents) / len(gpus), elapsed_s)
        else:
            self.share = None


def _reaches_back(engine: Engine, before: Engine | None) -> bool:
    """Return whether the buffer has lost no sample since the previous reading."""
    if not (engine.samples and before and before.samples):
        return False
    return min(engine.samples) <= max(before.samples) <= max(engine.samples)


def _has_worked(engine: Engine, before: Engine | None) -> bool:
    # A new sample need not be a later one, because the system's clock can be set back.
    seen = before.samples if before else {}
    return any(percent for time_us, percent in engine.samples.items() if time_us not in seen)


def _needs_polling(gpu: Gpu) -> bool:
    buffers = [engine.samples for engine in gpu.engines.values() if not engine.is_auxiliary]
    shortest_s = min(max(each, default=0) - min(each, default=0) for each in buffers) / 1e6
    is_readable = all(engine.percent is not None for engine in gpu.engines.values())
    return is_readable and shortest_s < 2 * PAUSE_S
