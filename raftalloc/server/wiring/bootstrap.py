"""The initial queue settings, quotas and Raft membership of a new cluster.

Queue settings and quotas come from the first leader's cluster.toml. After bootstrap they are
replicated state, changed with `raftalloc queue set` and `raftalloc quota apply`; editing the file
has no effect.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.quotas import parse_quota_node
from raftalloc.core.model import commands
from raftalloc.core.model.calendars import PERIOD_NAMES
from raftalloc.core.state.quotas import DEFAULT, QUOTA_DEPTH_MAX, ROOT
from raftalloc.errors import InvalidRequest
from raftalloc.ports import RaftMember
from raftalloc.server.convert import quotas

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.config import Config
    from raftalloc.config.quotas import QuotaSection
    from raftalloc.raft.membership import Configuration

_BACKFILLS: Final = {name: number for number, name in commands.BACKFILL_NAMES.items()}
_PREEMPTIONS: Final = {name: number for number, name in commands.PREEMPTION_NAMES.items()}
_RESETS: Final = {name: number for number, name in PERIOD_NAMES.items()}
_RECLAIMS: Final = {name: number for number, name in commands.RECLAIM_NAMES.items()}
_ORDERS: Final = {name: order for order, name in commands.ORDER_NAMES.items()}


def initial_commands(config: Config) -> tuple[commands.Command, ...]:
    """Return the commands that the first leader proposes. Raises ConfigError."""
    quotas = initial_quotas(config)
    return (initial_queue(config), *((quotas,) if quotas is not None else ()))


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
    )


def initial_quotas(config: Config) -> commands.ApplyQuotas | None:
    """Build the initial quota tree, if configured. Raises ConfigError with file and line."""
    sections = {section.name: section for section in config.quotas}
    if not sections:
        return None
    if len(sections) > quotas.NODES_MAX:
        problem, remedy = (
            f"too many quotas ({len(sections)})",
            f"define at most {quotas.NODES_MAX}",
        )
        raise config.quotas[-1].error("", problem, remedy)
    request = quotas_pb2.ApplyQuotasRequest()
    for section in config.quotas:
        request.nodes.append(_parse_section(section))
    _check_parents(sections, {node.name: node.parent for node in request.nodes})
    return replace(quotas.parse_apply_quotas(request), initial=True)


def _parse_section(section: QuotaSection) -> quotas_pb2.QuotaNode:
    """Validate one quota on its own, so that errors point to its section."""
    key_path = ".".join(section.path)
    try:
        node = parse_quota_node(section.name, section.rules, path=key_path)
    except InvalidRequest as error:
        rule = error.field.removeprefix(f"{key_path}.")
        raise section.error(rule, error.problem, error.remedy) from error
    try:
        quotas.parse_apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))
    except InvalidRequest as error:
        rule = error.field.removeprefix("nodes[0].").removeprefix("allowance.")
        raise section.error("" if rule == "name" else rule, error.problem, error.remedy) from error
    return node


def _check_parents(sections: Mapping[str, QuotaSection], parents: Mapping[str, str]) -> None:
    """Check for missing parents, cycles and excess depth, which would reject the whole tree."""
    for name, section in sections.items():
        parent = parents[name]
        if parent and parent not in (ROOT, DEFAULT, *sections):
            problem = f"parent quota {parent!r:.64} not found"
            raise section.error("parent", problem, f"define it, or remove the parent of {name}")
        ancestor, level = parent, 0
        while ancestor and ancestor != ROOT:
            ancestor, level = parents.get(ancestor, ""), level + 1
            if ancestor == name or level >= QUOTA_DEPTH_MAX:
                problem = f"the ancestors of {name} form a cycle or are nested too deeply"
                remedy = f"use a parent that is not a descendant, within {QUOTA_DEPTH_MAX} levels"
                raise section.error("parent", problem, remedy)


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
