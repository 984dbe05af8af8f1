"""Options shared by `reservation create` and the `reserve` step of `what-if`."""

from dataclasses import dataclass
from typing import Annotated, Final

import typer

from raftalloc.api.v1 import reservations_pb2
from raftalloc.cli import arguments
from raftalloc.client.model import reservations
from raftalloc.errors import InvalidRequest

_WHEN: Final = "When"
_TEXT_FIELDS: Final = (
    *("pool", "cron", "timezone"),
    *("on_trigger", "on_workflow_start", "on_workflow_end"),
)
_FLAGS: Final = {
    **{field: f"--{field.replace('_', '-')}" for field in (*_TEXT_FIELDS, "nodes", "standing")},
    "start_ms": "--start",
    "tentative": "--tentative",
    "earliest": "--start earliest",
    "duration_ms": "--duration",
    "expires_after_ms": "--expires",
}


@dataclass(frozen=True, slots=True)
class ReservationOptions:
    """Option group that describes a reservation."""

    workflow: Annotated[
        str, typer.Argument(metavar="WORKFLOW", help="ID of the workflow to reserve for.")
    ]
    resources: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KIND=AMOUNT",
            help="Resources per node, such as cpu=8 memory=16 gpu=1. With --nodes, omit them for whole nodes.",
        ),
    ] = None
    start: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Start time, such as 2026-12-01T09:00:00Z, +10m or now, or `earliest` for the first window that fits.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    duration: Annotated[
        str | None,
        typer.Option(
            "--duration",
            metavar="DURATION",
            help="Duration of the window, such as 2h.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    standing: Annotated[
        bool,
        typer.Option(
            "--standing", help="Reserve without an end, by default from now.", rich_help_panel=_WHEN
        ),
    ] = False
    cron: Annotated[
        str | None,
        typer.Option(
            metavar="SCHEDULE",
            help='Repeat on a crontab schedule, such as "0 9 * * 1-5".',
            rich_help_panel=_WHEN,
        ),
    ] = None
    timezone: Annotated[
        str | None,
        typer.Option(
            metavar="ZONE",
            help="Time zone of --cron, such as Europe/Berlin. Default: UTC.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    on_trigger: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Book when `reservation trigger NAME` is run.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    on_workflow_start: Annotated[
        str | None,
        typer.Option(
            metavar="WORKFLOW",
            help="Book when this workflow gets its first allocation.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    on_workflow_end: Annotated[
        str | None,
        typer.Option(
            metavar="WORKFLOW",
            help="Book when this workflow has run, and neither holds nor awaits allocations.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    expires_after: Annotated[
        str | None,
        typer.Option(
            "--expires",
            metavar="DURATION",
            help="Give up on a condition after this time. Default: 7d.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    idle_timeout: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="End the window once it has been unused for this long.",
            rich_help_panel=_WHEN,
        ),
    ] = None
    tentative: Annotated[
        bool,
        typer.Option(
            "--tentative",
            help="Accept it over work without a duration; it is at risk until that ends.",
        ),
    ] = False
    nodes: Annotated[
        str | None,
        typer.Option(
            metavar="N|all", help="Number of distinct nodes, or all that match. Default: 1."
        ),
    ] = None
    pool: Annotated[str | None, typer.Option(help="Use only nodes in this pool.")] = None
    shared_with: Annotated[
        list[str] | None,
        typer.Option(
            metavar="QUOTA",
            help="Let this agent type or team draw without naming the ID; repeat or separate with commas.",
        ),
    ] = None
    name: Annotated[
        str, typer.Option(help="Name to draw by. Creating it again updates the reservation.")
    ] = ""
    agent: Annotated[str, typer.Option(help="ID of the agent to reserve for.")] = ""
    agent_type: Annotated[
        str, typer.Option("--type", help="Agent type whose quota is charged.")
    ] = ""
    priority: Annotated[arguments.Priority, typer.Option(help="Reservation priority.")] = (
        arguments.Priority.MEDIUM
    )
    gpu_model: Annotated[
        list[str] | None, typer.Option(metavar="MODEL", help="Acceptable GPU model; repeatable.")
    ] = None
    constraint: Annotated[
        list[str] | None,
        typer.Option(
            "--constraint",
            "-c",
            metavar="KEY=A,B",
            help="Required node attribute, such as zone=a,b or generation>3; repeatable.",
        ),
    ] = None

    def to_request(self, now_ms: int) -> reservations_pb2.ReserveRequest:
        """Build the request, counting a relative start from `now_ms`. Raises `InvalidRequest`."""
        if not self.resources and self.nodes is None:
            remedy = "give amounts such as cpu=4 memory=8, or --nodes for whole nodes"
            raise InvalidRequest("resources", "no resources specified", remedy)
        request = reservations_pb2.ReserveRequest(
            workflow_id=self.workflow,
            name=self.name,
            agent_id=self.agent,
            agent_type=self.agent_type,
            priority=self.priority.message,
            resources=arguments.parse_resources(self.resources) if self.resources else {},
            gpu_models=self.gpu_model or [],
            constraints=arguments.parse_constraints(self.constraint or []),
            duration_ms=reservations.positive_ms(self.duration, "duration"),
            earliest=reservations.is_earliest(self.start),
            standing=self.standing,
            tentative=self.tentative,
            shared_with=arguments.split_names(self.shared_with or []),
            idle_timeout_ms=reservations.positive_ms(self.idle_timeout, "idle_timeout"),
            expires_after_ms=reservations.positive_ms(self.expires_after, "expires_after"),
        )
        if self.start is not None and not request.earliest:
            start_ms = arguments.parse_time(self.start, field="start", now_ms=now_ms)
            request.start_ms = reservations.with_lead_time(start_ms, now_ms)
        texts = {field: getattr(self, field) for field in _TEXT_FIELDS}
        reservations.complete_request(request, self.nodes, texts, _FLAGS)
        return request
