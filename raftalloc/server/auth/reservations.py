"""Bound the protection from preemption that reservations give without `non-preemptible`."""

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from raftalloc.core.access import protection
from raftalloc.core.access.targets import Target
from raftalloc.core.model.cluster.access import MANAGE_ACCESS, NON_PREEMPTIBLE, PROTECTED_DAYS_MAX
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.rejections import describe, suggest_remedy
from raftalloc.errors import Forbidden
from raftalloc.service import cron, series

if TYPE_CHECKING:
    from raftalloc.core.access.authority import Authority
    from raftalloc.core.model.commands import Reserve
    from raftalloc.core.state.root import State


def confine_reservation(state: State, authority: Authority, command: Reserve) -> Reserve:
    """Return the command to submit. Raises Forbidden if it needs a further permission."""
    target = Target("agent_type", command.agent_type, command.pool)
    if command.owner and not authority.also_has(state, MANAGE_ACCESS, target):
        raise Forbidden(f"owner: naming an owner needs the permission {MANAGE_ACCESS}; omit it")
    if not authority.is_denied(state, NON_PREEMPTIBLE, target):
        return command
    _check_duration(authority.principal, command)
    if command.cron:
        _check_series(state, authority.principal, command)
    return replace(command, limited_protection=True)


def _check_duration(principal: str, command: Reserve) -> None:
    if not 0 < command.duration_ms <= PROTECTED_DAYS_MAX * DAY_MS:
        field = "duration_ms" if command.duration_ms else "standing"
        limit = f"{PROTECTED_DAYS_MAX} days"
    elif command.cron and 2 * command.duration_ms > cron.shortest_gap_ms(command.cron):
        field = "cron"
        limit = "half the time between two occurrences"
    else:
        return
    raise Forbidden(
        f"{field}: reserved capacity cannot be preempted, so a window of over {limit} needs the "
        f"permission {NON_PREEMPTIBLE}; give a shorter duration, or bind {principal} to a role "
        "that has it"
    )


def _check_series(state: State, principal: str, command: Reserve) -> None:
    """Refuse a series now if the core would refuse its occurrences in a few weeks."""
    after_ms = max(command.start_ms - 1, state.now_ms)
    starts = islice(cron.starts_after(command.cron, command.timezone, after_ms), series.KNOWN_MAX)
    if rejection := protection.check_series(state, command, principal, list(starts)):
        raise Forbidden(f"cron: {describe(rejection)}; {suggest_remedy(rejection)}")
