"""Options shared by `pool` and the pool steps of `what-if`."""

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.cli import arguments
from raftalloc.cli.commands.fleet.node import NONE, parse_capacity
from raftalloc.client.model.pools import (
    PoolChange,
    build_move_request,
)
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword
from raftalloc.values.settings import POOL_NODES_MAX, POOL_PREFERENCE_MAX

if TYPE_CHECKING:
    from raftalloc.api.v1 import pools_pb2

_PANEL: Final = "Elastic pool"

PoolName = Annotated[str, typer.Argument(metavar="POOL", help="Pool name.")]
RemoveTemplate = Annotated[
    bool,
    typer.Option(
        "--remove-template", help="Make the pool no longer elastic.", rich_help_panel=_PANEL
    ),
]


class Running(StrEnum):
    """Handling of the work that may not use a node's new pool."""

    KEEP = "keep"
    DRAIN = "drain"
    PREEMPT = "preempt"


@dataclass(frozen=True, slots=True)
class PoolOptions:
    """Option group with the settings of a pool. All are optional."""

    capacity: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="Capacity of each node that the autoscaler adds, such as cpu=8 memory=32.",
        ),
    ] = None
    policy: Annotated[
        str | None,
        typer.Option(
            "--policy",
            metavar="POLICY",
            help=f"Placement policy of the requests that name the pool: {', '.join(arguments.Policy)}.",
        ),
    ] = None
    dedicated_to: Annotated[
        list[str] | None,
        typer.Option(
            metavar="QUOTA",
            help="Serve only this quota and its descendants; repeat or separate with commas.",
        ),
    ] = None
    device: Annotated[
        list[str] | None,
        typer.Option(
            "--gpu",
            metavar="MODEL[:COUNT]",
            help="GPUs of a new node, such as A100:2; repeatable.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    attribute: Annotated[
        list[str] | None,
        typer.Option(
            "--attribute",
            "-a",
            metavar="KEY=VALUE",
            help="Attribute of a new node; repeatable.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    min_nodes: Annotated[
        int | None,
        typer.Option(
            "--min",
            metavar="N",
            min=0,
            max=POOL_NODES_MAX,
            help="Smallest number of nodes. Default: 0.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    max_nodes: Annotated[
        int | None,
        typer.Option(
            "--max",
            metavar="N",
            min=0,
            max=POOL_NODES_MAX,
            help="Largest number of nodes. Required for an elastic pool.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    cooldown: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Time a node must be idle before it is removed. Default: 10m.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    startup_timeout: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Time an ordered node has to register. Default: 10m.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    preference: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            max=POOL_PREFERENCE_MAX,
            help="Pools with a higher number grow first, whatever they cost. Default: 0.",
            rich_help_panel=_PANEL,
        ),
    ] = None
    consolidate: Annotated[
        bool | None,
        typer.Option(
            "--consolidate/--no-consolidate",
            help="Migrate preemptible work off nodes that the pool can do without. Default: off.",
            rich_help_panel=_PANEL,
        ),
    ] = None

    def to_change(self, *, remove_template: bool = False) -> PoolChange:
        """Parse the settings that were passed. `none` clears one."""
        devices = arguments.parse_devices(_unless_none(self.device))
        attributes = arguments.parse_attributes(_unless_none(self.attribute))
        tenants = arguments.split_names(_unless_none(self.dedicated_to))
        return PoolChange(
            policy=None if self.policy is None else _parse_policy(self.policy),
            dedicated_to=tenants if self.dedicated_to else None,
            capacity=parse_capacity(self.capacity, devices) if self.capacity else None,
            devices=devices if self.device else None,
            attributes=attributes if self.attribute else None,
            min_nodes=self.min_nodes,
            max_nodes=self.max_nodes,
            cooldown=self.cooldown,
            startup_timeout=self.startup_timeout,
            preference=self.preference,
            consolidate=self.consolidate,
            remove_template=remove_template,
        )


@dataclass(frozen=True, slots=True)
class MoveOptions:
    """Option group that describes a move of nodes between pools."""

    node_ids: Annotated[list[str], typer.Argument(metavar="NODE", help="Node or provider IDs.")]
    pool: Annotated[str | None, typer.Option("--to", metavar="POOL", help="The new pool.")] = None
    no_pool: Annotated[
        bool, typer.Option("--no-pool", help="Take the nodes out of their pools instead.")
    ] = False
    running: Annotated[
        Running, typer.Option(help="Action for work that is not allowed in the new pool.")
    ] = Running.KEEP
    deadline: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION", help="End the work that is still being drained after this time."
        ),
    ] = None

    def to_request(self) -> pools_pb2.MoveNodesRequest:
        """Build the request, or raise `InvalidRequest`."""
        if self.pool and self.no_pool:
            raise InvalidRequest("pool", "cannot be combined with --no-pool", "omit one of them")
        if not (self.pool or self.no_pool):
            raise InvalidRequest("pool", "is required", "pass --to POOL or --no-pool")
        return build_move_request(self.node_ids, self.pool, self.running.value, self.deadline)


def _unless_none(words: list[str] | None) -> list[str]:
    return [] if words is None or words == NONE else words


def _parse_policy(text: str) -> int:
    name = parse_keyword(text, [*map(str, arguments.Policy), *NONE], field="policy")
    return 0 if name in NONE else arguments.Policy(name).message
