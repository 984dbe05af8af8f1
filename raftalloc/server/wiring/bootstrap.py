"""The initial settings and Raft membership of a new cluster.

Settings come from the first leader's configuration file. After bootstrap they are replicated state,
so an edit of the file takes effect only through `raftalloc admin apply-config`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.core.model import commands
from raftalloc.core.model.calendars import PERIOD_NAMES
from raftalloc.ports import RaftMember
from raftalloc.server.convert import quotas, requests, throttle_requests
from raftalloc.server.wiring import settings

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.config import Config
    from raftalloc.raft.membership import Configuration

_BACKFILLS: Final = {name: number for number, name in commands.BACKFILL_NAMES.items()}
_PREEMPTIONS: Final = {name: number for number, name in commands.PREEMPTION_NAMES.items()}
_RESETS: Final = {name: number for number, name in PERIOD_NAMES.items()}
_RECLAIMS: Final = {name: number for number, name in commands.RECLAIM_NAMES.items()}
_ORDERS: Final = {name: order for order, name in commands.ORDER_NAMES.items()}


def initial_commands(config: Config) -> tuple[commands.Command, ...]:
    """Return the commands that the first leader proposes. Raises ConfigError."""
    quota_tree, nodes = initial_quotas(config), settings.node_requests(config)
    limits = settings.limit_requests(config, nodes) if config.throttling else []
    return (
        initial_queue(config),
        *([quota_tree] if quota_tree else []),
        *map(requests.parse_register_node, nodes),
        *map(throttle_requests.parse_set_limit, limits),
    )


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
        # An explicit 0 would make the command require rules version 2.
        cpu_threshold=queue.cpu_threshold or commands.UNCHANGED,
        memory_threshold=queue.memory_threshold or commands.UNCHANGED,
        lost_timeout_ms=queue.lost_timeout_ms or commands.UNCHANGED,
    )


def initial_quotas(config: Config) -> commands.ApplyQuotas | None:
    """Build the initial quota tree, if configured. Raises ConfigError with file and line."""
    request = settings.quotas_request(config)
    return replace(quotas.parse_apply_quotas(request), initial=True) if request.nodes else None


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
