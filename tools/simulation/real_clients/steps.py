"""The program that the client processes run: steps of a workflow, each in a block of `acquire`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable
from raftalloc.manager.acquire_options import build_message
from tools.simulation.real_clients.oracle import Block
from tools.simulation.real_clients.process import ALLOCATE_ONLY, TENANT

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.client.handles.session import Session
    from tools.simulation.real_clients.oracle import HolderOracle
    from tools.simulation.real_clients.process import ClientProcess
    from tools.simulation.rng import RandomSource

ATTEMPTS = 3
_FORMS: tuple[dict[str, Any], ...] = ({}, {}, {}, {"count": 2, "gang": True}, {"count": 2})


def draw_step(
    rng: RandomSource, number: int, lease_seconds: float, principal: str
) -> dict[str, Any]:
    """Return the arguments of `acquire`. Each node has one core, so a node is a unit."""
    agent_id = f"step{number}-7d9f8b6c5-x2k4q"
    step = {
        "agent_id": agent_id,
        "agent_type": TENANT,
        "priority": rng.choice(("low", "low", "low", "high")),
        "lease_ttl": lease_seconds,
        **rng.choice(_FORMS),
    }
    if rng.happens(0.1):  # Only its holder frees such a grant, so it must not take a unit.
        return step | {"db_connections": 1, "lease_ttl": 0}
    step |= {"cpu": 1, "memory": 2}
    if rng.happens(0.7):
        step["idempotency_key"] = agent_id.ljust(rng.choice((0, 256)), "k")
    if principal != ALLOCATE_ONLY:
        step["wait"] = rng.choice((None, 2, 2 * lease_seconds, True, True))
    if rng.happens(0.1):
        step["duration"] = rng.choice((0.5, 2)) * lease_seconds
    return step


class Delivery:
    """One delivery of a step to a process."""

    def __init__(
        self,
        process: ClientProcess,
        step: dict[str, Any],
        rng: RandomSource,
        oracle: HolderOracle,
        record: Callable[[str, str], None],
    ) -> None:
        self._process = process
        self._step = step
        self._key = step.get("idempotency_key")
        self._rng = rng
        self._oracle = oracle
        self._record = lambda event, detail: record(
            event, f"{process.name} {step['agent_id']} {detail}"
        )

    async def run(self, session: Session, work_seconds: float) -> None:
        """Run the step, and repeat a call that fails or that the program's own timeout cancels."""
        for _ in range(ATTEMPTS):
            called_at = self._oracle.now
            self._record("calls", "")
            try:
                async with asyncio.timeout(self._rng.choice((0.01, 3, *[None] * 8))):
                    handle = await session.acquire(build_message(None, dict(self._step)))
            except (TimeoutError, Unavailable, OutcomeUnknown) as error:
                self._record("interrupted", repr(error))
                continue
            except Rejected as error:
                self._record(error.code, error.message)
                if self._key:
                    self._oracle.check_rejection(self._step["agent_id"], error, called_at)
            else:
                await self._run_block(
                    Block(self._process, self._key, handle, called_at), work_seconds
                )
            return

    async def _run_block(self, block: Block, work_seconds: float) -> None:
        with suppress(Unavailable, OutcomeUnknown):  # The release continues in the background.
            async with block.handle as handle:
                self._record("entered", str(handle.id))
                self._oracle.blocks.append(block)
                try:
                    self._oracle.check_blocks()
                    self._oracle.check_promptness(block)
                    await self._work(handle, work_seconds)
                finally:
                    self._oracle.blocks.remove(block)
                    self._record("left", str(handle.id))

    async def _work(self, handle: Allocation, seconds: float) -> None:
        """Keep working after a loss, so that the oracle sees what such a holder can change."""
        for _ in range(4):
            await asyncio.sleep(seconds / 4)
            with suppress(Rejected, Unavailable, OutcomeUnknown):
                if self._rng.happens(0.5):
                    await handle.finish_move()
                elif handle.node_id and self._rng.happens(0.3):
                    await handle.resize({"cpu": 1, "memory": self._rng.choice((1, 2))})
