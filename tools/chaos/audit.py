"""The end of a run: collect each replica's log, digests and rollups, and check the history."""

import asyncio
import functools
import time
from typing import TYPE_CHECKING, Final

from raftalloc.cli.commands.demo import collect
from raftalloc.core.state.root import RULES_VERSION
from tools.chaos import checks
from tools.chaos.calls import CALL_SECONDS
from tools.chaos.history import PROGRESS
from tools.chaos.polling import lasting_problem
from tools.chaos.report import Violation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator

    from tools.chaos.cluster import ChaosCluster
    from tools.chaos.history import History
    from tools.chaos.log_copy import LogCopy
    from tools.chaos.plan import Plan
    from tools.chaos.workload import Workload

PROGRESS_SECONDS: Final = 10.0


async def inspect_replicas(
    plan: Plan, cluster: ChaosCluster, workload: Workload, copy: LogCopy
) -> list[Violation]:
    """Complete the history while the replicas run, and return the differences between them."""
    calls, violations = workload.calls, []

    async def require(check: str, replica: str, find: Callable[[], Awaitable[str]]) -> None:
        if problem := await lasting_problem(find):
            violations.append(Violation(check, replica, 0, problem))

    async def incomplete_copy() -> str:
        for name in cluster.replica_ids:
            await copy.extend(name)
        return (
            "" if copy.index >= target_index else f"no replica continues the log after {copy.index}"
        )

    async def unfinished_rollups(name: str) -> str:
        is_final = await workload.observers.read_rollups(name, calls.cluster_ms)
        return "" if is_final else f"the rollups do not reach {calls.cluster_ms}"

    digests = await collect.fetch_digests(cluster)
    if not digests.equal:
        violations.append(Violation("digests", "", digests.index, str(digests.by_replica)))
    if digests.invariant_status != "ok":
        violations.append(Violation("invariants", "", digests.index, digests.invariant_status))
    # The copy must reach a block that is later than every observation.
    await workload.agents.probe()
    target_index = calls.floor
    await require("disagreement", "", incomplete_copy)
    for name in cluster.replica_ids:
        compare = functools.partial(copy.compare, name, is_pruned=bool(plan.soak_seconds))
        await require("disagreement", name, compare)
        status = await cluster.status(name, seconds=CALL_SECONDS)
        if status.default_role != "none" or bool(status.encryption_key_id) != plan.encrypted:
            violations.append(Violation("settings", name, 0, "access control or encryption is off"))
        if status.rules_version != RULES_VERSION:
            violations.append(Violation("settings", name, 0, "the rules are not the newest"))
    if plan.scenarios:
        finders = {
            name: functools.partial(unfinished_rollups, name) for name in cluster.replica_ids
        }
        await asyncio.gather(*(require("rollups", *each) for each in finders.items()))
    return violations


def with_progress(
    log: Iterable[checks.Entry],
    total: int,
    say: Callable[[str], None],
    clock: Callable[[], float] = time.monotonic,
) -> Iterator[checks.Entry]:
    """Yield the entries, and report periodically how many of `total` have been checked."""
    reported_at = clock()
    for done, entry in enumerate(log, 1):
        yield entry
        if (now := clock()) >= reported_at + PROGRESS_SECONDS:
            say(f"checked {done:,} of {total:,} log entries ({done / total:.0%})")
            reported_at = now
    say("matching the acknowledged writes with the log")


def check_history(
    history: History, say: Callable[[str], None]
) -> tuple[list[Violation], dict[str, int]]:
    """Return the violations, and the number of observations that each check had."""
    log = with_progress(checks.read_log(history), history.count("blocks"), say)
    violations = checks.check_history(history, log)
    return violations, {
        "grants": history.count("writes", "kind = 'Granted'"),
        "releases": history.count("writes", "kind = 'Released'"),
        "queued": history.count("writes", "kind = 'Queued'"),
        "writes": history.count("writes"),
        "jobs": history.count("jobs"),
        "reads": history.count("reads"),
        "watched": history.count("deliveries", f"sequence != {PROGRESS}"),
        "permits": history.count("permits"),
        "reservations": history.count("effects", "kind = 'Reserved'"),
        "rollups": history.count("rollups"),
        "entries": history.count("blocks"),
    }
