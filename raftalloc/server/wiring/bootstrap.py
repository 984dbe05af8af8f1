"""The initial settings and Raft membership of a new cluster.

Settings come from the first leader's configuration file. After bootstrap they are replicated state,
so an edit of the file takes effect only through `raftalloc apply --all`.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model import commands
from raftalloc.core.model.quotas.calendars import PERIOD_NAMES
from raftalloc.runtime.ports import RaftMember
from raftalloc.server.setup.plan import Plan

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.config import Config
    from raftalloc.raft.membership import Configuration

NODES_MAX: Final = 1_000
"""Maximum nodes and providers of a new cluster, which registers them in one log entry."""
_BACKFILLS: Final = {name: number for number, name in commands.BACKFILL_NAMES.items()}
_PREEMPTIONS: Final = {name: number for number, name in commands.PREEMPTION_NAMES.items()}
_RESETS: Final = {name: number for number, name in PERIOD_NAMES.items()}
_RECLAIMS: Final = {name: number for number, name in commands.RECLAIM_NAMES.items()}
_ORDERS: Final = {name: order for order, name in commands.ORDER_NAMES.items()}


def initial_commands(config: Config) -> tuple[commands.Command, ...]:
    """Return the commands that the first leader proposes. Raises ConfigError."""
    nodes = [
        each
        for name in ("nodes", "providers")
        if name in config.setup
        for each in config.setup[name].children()
    ]
    if len(nodes) > NODES_MAX:
        remedy = f"start with at most {NODES_MAX}, and add the rest with `raftalloc apply --all`"
        raise nodes[NODES_MAX].error("", "too many nodes and providers", remedy)
    return initial_queue(config), *Plan(config).initial_commands()


def initial_queue(config: Config) -> commands.SetQueue:
    queue = config.queue
    return commands.SetQueue(
        initial=True,
        order=_ORDERS[queue.order],
        ageing_ms=queue.ageing_ms,
        backfill=_BACKFILLS[queue.backfill],
        depth=queue.backfill_depth,
        preemption=_PREEMPTIONS[queue.preemption],
        grace_ms=queue.grace_ms,
        min_run_ms=queue.min_run_ms,
        per_hour=queue.preemptions_per_hour,
        half_life_ms=queue.half_life_ms or commands.UNCHANGED,
        reset=_RESETS.get(queue.reset, commands.UNCHANGED),
        past_weight=queue.past_weight,
        reclaim=_RECLAIMS[queue.reclaim],
        cpu_threshold=queue.cpu_threshold or commands.UNCHANGED,
        memory_threshold=queue.memory_threshold or commands.UNCHANGED,
        lost_timeout_ms=queue.lost_timeout_ms or commands.UNCHANGED,
    )


def initial_members(config: Config, incarnation: Callable[[], bytes]) -> Configuration:
    """Return the initial voters, sorted by id. Empty in embedded mode.

    `incarnation` is called once per member; b"" leaves the value for bootstrap to assign.
    """
    return tuple(
        RaftMember(
            replica_id=replica.replica_id,
            raft=str(replica.raft),
            grpc=str(replica.grpc),
            http=str(replica.http),
            is_voter=True,
            incarnation=incarnation(),
        )
        for replica in sorted(config.replicas, key=lambda replica: replica.replica_id)
    )
