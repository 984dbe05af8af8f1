"""A log that was lived, and what it would have been under other settings, side by side."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.model.commands import ORDER_NAMES, POLICY_NAMES
from raftalloc.core.model.rejections import UNKNOWN_QUOTA
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.replay.evaluation import LivedRun, OtherRun
from raftalloc.replay.following import Following

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.state.root import State
    from raftalloc.replay.evaluation import Change
    from raftalloc.replay.history import History

ASSUMPTIONS: Final = (
    "every request comes when it came, whatever became of the others",
    "a grant is followed by the same releases and renewals, as long after it as in the log",
    "a request that the log never granted holds what it is granted here for its duration, or until the log ends",
    "nodes, quotas and changes of leader come as they came",
)


async def evaluate(
    history: History,
    change: Change,
    *,
    index: int = 0,
    time_ms: int = 0,
    progress: Callable[[int, int], None] = lambda _index, _at_ms: None,
) -> dict[str, object]:
    """The figures of both runs from a moment on (neither: from the oldest there is), as JSON values.

    `progress` hears (index, time) from time to time. Reads the log twice. Raises Compacted, InvalidRequest; Rejected (a
    rule is tried on a quota that there never was).
    """
    start = await history.start(index, time_ms)
    first_index, first_ms = start.state.index, start.state.now_ms
    following, last = Following(), 0
    async for block in history.blocks(first_index):
        following.take(block)
        last = block.index
    if not last:
        raise InvalidRequest("since", "no entry comes behind it", "name an earlier moment")
    other = OtherRun(_copy(start.state), start.chain, change, following)
    quota = change.trial.quota if change.trial else ""
    lived = LivedRun(start.state, start.chain, quota)
    async for block in history.blocks(first_index):
        if block.index > last:
            break
        happened = entries.decode_events(block.events)
        lived.take(block, happened)
        other.take(block, happened)
        first_ms = first_ms or block.at_ms
        progress(block.index, block.at_ms)
    end_ms = lived.state.now_ms
    if quota and not lived.quota.seen:
        message = f"there is no quota {quota} in this log"
        raise Rejected(UNKNOWN_QUOTA, message, field="quota", remedy="set it first")
    lived.finish(end_ms)
    other.finish(end_ms)
    runs: dict[str, LivedRun | OtherRun] = {"lived": lived, "other": other}
    figures: dict[str, object] = {
        name: run.account.figures(run.state) for name, run in runs.items()
    }
    if quota:
        figures["quota"] = {name: run.quota.figures(run.state) for name, run in runs.items()}
    return {
        "policy": POLICY_NAMES.get(change.policy, "as asked"),
        "queue_policy": ORDER_NAMES.get(change.queue.order, "as set"),
        "queue_settings": change.wanted(),
        "from_index": first_index + 1,
        "to_index": last,
        "from_ms": first_ms,
        "to_ms": end_ms,
        "arrivals": following.arrivals,
        "diverged_at": other.diverged_at,
        "same": not other.diverged_at and other.chain == lived.chain,
        "chain": lived.chain.hex(),
        **figures,
        "assumptions": list(ASSUMPTIONS),
    }


def _copy(state: State) -> State:
    return entries.decode_state(entries.encode_state(state))
