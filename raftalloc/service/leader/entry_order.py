"""Order the calls of one log entry, so that the fast path finds long runs.

A run holds either renewals, or requests and releases, and any other command ends it. The calls of an
entry are concurrent, so they may be decided in any order. An entry is therefore laid out in *rounds*,
each with one *slot* per group of commands. A call takes the first slot of its group in which it stays
behind these earlier calls:

- those of its own session, stream or, if either of the two has no session, agent;
- if it asks for capacity or tokens: releases, calls of a higher priority, and those of its own group
  and priority;
- batches and infrequent commands, which keep their positions among all other calls.
"""

from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.core import work
from raftalloc.core.fastpath.runner import RUN_MIN
from raftalloc.core.model.commands import (
    CRITICAL,
    Allocate,
    OpenSession,
    Release,
    Renew,
    RenewWait,
    Tick,
)
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.core.model.commands import Command, CommandEnvelope

_GROUPS: Final = 4
_RENEWALS, _BOOKKEEPING, _CAPACITY, _TOKENS = range(_GROUPS)
_RELEASE_RANK: Final = CRITICAL + 1
"""A release outranks every request, which may need the capacity that it frees."""
_UNRANKED: Final = -1


class Call(Protocol):
    """The commands of one call. `stream` identifies calls that must stay in order, if any."""

    @property
    def commands(self) -> Sequence[CommandEnvelope]: ...
    @property
    def stream(self) -> str: ...


def group_into_runs[AnyCall: Call](calls: list[AnyCall]) -> list[AnyCall]:
    """Reorder calls that are in arrival order."""
    if len(calls) <= RUN_MIN:
        return calls
    kinds = {type(call.commands[0].command) for call in calls if len(call.commands) == 1}
    if kinds <= {Allocate, Release}:  # They already form one run between any two batches.
        return calls
    slots = list(_assign_slots(calls))
    return [calls[position] for position in sorted(range(len(calls)), key=slots.__getitem__)]


def _assign_slots(calls: Sequence[Call]) -> Iterator[int]:
    first_open = last_used = 0
    # Each of these holds the latest slot so far.
    by_caller: dict[int | str, int] = {}  # A session or a stream.
    by_agent: dict[str, int] = {}
    by_sessionless_agent: dict[str, int] = {}
    by_rank = [0] * (_RELEASE_RANK + 1)
    by_group_and_rank: dict[tuple[int, int], int] = {}
    for call in work.counted(calls, 3):
        found = _classify(call.commands[0].command) if len(call.commands) == 1 else None
        if found is None:
            yield last_used
            first_open = last_used
            continue
        group, rank, agent = found
        session = call.commands[0].origin.session
        earliest = max(
            first_open,
            by_caller.get(session, 0),
            by_caller.get(call.stream, 0),
            (by_sessionless_agent if session else by_agent).get(agent, 0),
        )
        if rank != _UNRANKED:
            earliest = max(earliest, by_group_and_rank.get((group, rank), 0), *by_rank[rank + 1 :])
        slot = earliest + (group - earliest) % _GROUPS
        if rank != _UNRANKED:
            by_group_and_rank[group, rank] = slot
            by_rank[rank] = max(by_rank[rank], slot)
        if session:
            by_caller[session] = slot
        else:
            by_sessionless_agent[agent] = slot
        if call.stream:
            by_caller[call.stream] = slot
        by_agent[agent] = max(by_agent.get(agent, 0), slot)
        last_used = max(last_used, slot)
        yield slot


def _classify(command: Command) -> tuple[int, int, str] | None:
    """Return a command's group, rank and agent, or None if it must keep its position."""
    match command:
        case Allocate():
            return _CAPACITY, command.priority, command.agent_id
        case Release():
            return _CAPACITY, _RELEASE_RANK, command.agent_id
        case Renew() if not command.extension_ms:
            return _RENEWALS, _UNRANKED, command.agent_id
        case DrawRate() | AcquirePermit():
            return _TOKENS, command.caller.priority, command.caller.agent_id
        case RenewWait():
            return _BOOKKEEPING, _UNRANKED, command.agent_id
        case OpenSession() | Tick():
            return _BOOKKEEPING, _UNRANKED, ""
        case _:
            return None
