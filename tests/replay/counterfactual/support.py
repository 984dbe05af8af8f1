"""Build logs for counterfactual runs."""

from typing import TYPE_CHECKING, Any

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import (
    Allocate,
    Command,
    CommandEnvelope,
    Entry,
    Origin,
    RegisterNode,
    SwitchRules,
)
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.replay.counterfactual.source import StartingPoint

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


START_MS = 1_000_000
HOUR_MS = 3_600_000


class MemoryLog:
    """An in-memory log and its state, usable as the source of a counterfactual run."""

    def __init__(self, rules: int | None = RULES_VERSION) -> None:
        """Start on `rules`, or with an empty log if it is None."""
        self.state = State.genesis()
        self.chain = entries.CHAIN_START
        self.log: list[entries.Block] = []
        if rules:
            self.submit_at(0, SwitchRules(rules))

    def apply(self, entry: bytes) -> machine.ApplyResult:
        decoded = entries.decode_entry(entry)
        applied = machine.apply(self.state, decoded, self.state.index + 1)
        events = entries.encode_events(applied.events)
        index = self.state.index
        self.chain = entries.next_chain(self.chain, index, entry, events)
        self.log.append(entries.Block(index, decoded.at_ms, entry, events, self.chain))
        return applied

    def submit_at(
        self, at_s: float, *commands: Command, origin: Origin = Origin()
    ) -> machine.ApplyResult:
        envelopes = tuple(CommandEnvelope(command, origin) for command in commands)
        at_ms = START_MS + round(at_s * 1000)
        return self.apply(entries.encode_entry(Entry(at_ms, "r1", envelopes)))

    async def start(self, index: int, time_ms: int) -> StartingPoint:
        state, chain = State.genesis(), entries.CHAIN_START
        for block in self.log:
            if (index and block.index <= index) or (time_ms and block.at_ms <= time_ms):
                events = entries.decode_events(block.events)
                machine.fold(state, events, index=block.index, at_ms=block.at_ms)
                chain = block.chain
        return StartingPoint(state, chain)

    async def blocks(self, after_index: int) -> AsyncIterator[entries.Block]:
        for block in self.log:
            if block.index > after_index:
                yield block

    async def close(self) -> None:
        return None


def fleet(*cpus: int) -> list[Command]:
    return [
        RegisterNode(f"n{number}", False, (("cpu", cpu * 1000),), static=True)
        for number, cpu in enumerate(cpus, 1)
    ]


def request(agent: str = "a", cpu: int = 4, **fields: Any) -> Allocate:
    defaults = {
        "workflow_id": "",
        "priority": 2,
        "demand": (("cpu", cpu * 1000),),
        "wait_ms": HOUR_MS,
    }
    return Allocate(agent_id=agent, agent_type=agent, **{**defaults, **fields})
