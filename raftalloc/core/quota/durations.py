"""Default and maximum durations, which a quota inherits from its ancestors.

The maximum is the smallest on the path to the root, so a child cannot lift it. The default is the
nearest. Both apply when a request is submitted or extended: a change ends no accepted work.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.quotas.quota_spec import QuotaSpec
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State


class DurationRules(NamedTuple):
    """The rules in effect for one quota. A duration of 0 is unset.

    Attributes:
        default_ms: The duration of a request that names none. It is never above `max_ms`.
        max_quota: The quota that sets `max_ms`.
    """

    default_ms: int = 0
    max_ms: int = 0
    max_quota: str = ""


def combine(specs: Iterable[tuple[str, QuotaSpec]]) -> DurationRules:
    """Combine the named specs of a quota and its ancestors, nearest first."""
    default_ms = max_ms = 0
    max_quota = ""
    for name, spec in specs:
        default_ms = default_ms or spec.default_duration_ms
        if spec.max_duration_ms and (not max_ms or spec.max_duration_ms <= max_ms):
            max_ms, max_quota = spec.max_duration_ms, name
    return DurationRules(min(filter(None, (default_ms, max_ms)), default=0), max_ms, max_quota)


def effective_rules(state: State, row: int) -> DurationRules:
    quotas = state.quotas
    timed_rows = (each for each in quotas.chain(row) if each in quotas.timed)
    return combine((quotas.names[each], quotas.specs[each]) for each in timed_rows)


def with_default(state: State, command: Allocate) -> Allocate:
    """Give a request without a duration the default of its quota, if there is one."""
    if command.duration_ms or not state.quotas.timed:
        return command
    rules = effective_rules(state, state.quotas.charged_row(command.agent_type))
    return replace(command, duration_ms=rules.default_ms) if rules.default_ms else command


def check_request(state: State, command: Allocate) -> Rejection | None:
    """Reject a request that is longer than its quota's maximum."""
    if not state.quotas.timed:
        return None
    row = state.quotas.charged_row(command.agent_type)
    return _check(state, row, "duration_ms", command.duration_ms)


def check_extension(state: State, allocation_row: int, new_ends_ms: int) -> Rejection | None:
    """Reject an extension after which an allocation would run for longer than the maximum."""
    if not state.quotas.timed:
        return None
    allocations = state.allocations
    run_ms = new_ends_ms - allocations.get(allocation_row, "granted_ms")
    return _check(state, allocations.get(allocation_row, "quota"), "extension_ms", run_ms)


def _check(state: State, row: int, field: str, duration_ms: int) -> Rejection | None:
    rules = effective_rules(state, row)
    if not 0 < rules.max_ms < duration_ms:
        return None
    numbers = (("asked_ms", duration_ms), ("limit_ms", rules.max_ms))
    return Rejection(rejections.DURATION_EXCEEDED, field, rules.max_quota, numbers)
