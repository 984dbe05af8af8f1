"""Named reservations. They are identified as QUOTA/NAME, which a file may shorten to NAME."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from raftalloc.api.v1 import allocator_pb2, reservations_pb2, types_pb2
from raftalloc.api.v1.reservations_pb2 import ReserveRequest
from raftalloc.client.client import Client
from raftalloc.client.model.requests import Constraint, Operator, parse_constraints
from raftalloc.client.model.reservations import build_reserve_request, is_earliest
from raftalloc.config import Config
from raftalloc.config.source import Section
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import MEDIUM, PRIORITY_NAMES, Command
from raftalloc.core.model.rejections import WRONG_OWNER
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.server.convert.reservations import definition_to_proto, parse_reserve
from raftalloc.server.setup.handler import (
    Context,
    Entries,
    Entry,
    PerObjectHandler,
    without_empty,
)
from raftalloc.values.quantities import vector_to_whole_units
from raftalloc.values.selectors import OPERATORS
from raftalloc.values.times import format_exact_duration, format_exact_time, to_fixed_epoch_ms

_TEXTS: Final = (
    "agent_id",
    "pool",
    "cron",
    "timezone",
    "on_trigger",
    "on_workflow_start",
    "on_workflow_end",
)
_DURATIONS: Final = ("duration", "expires_after", "idle_timeout")
_SIGNS: Final = {name: sign for sign, name in reversed(OPERATORS.items())}


class ReservationHandler(PerObjectHandler[ReserveRequest]):
    """Books or updates each reservation that the file names, unless its window is over."""

    section = "reservations"
    permission = access.RESERVE
    is_scoped = True
    needs = ("quotas", "pools", "nodes", "providers")

    def __init__(self) -> None:
        self._ids: dict[str, int] = {}
        self._notes: list[str] = []

    def parse(self, config: Config) -> Entries[ReserveRequest]:
        entries = {}
        for section in config.setup[self.section].children():
            with section.locate_errors("name"):
                request = _parse(section)
            if _name(request) in entries:
                raise section.error("", f"defines {_name(request)} again", "remove one of them")
            entries[_name(request)] = _entry(request, section)
        return entries

    async def read(self, client: Client) -> Entries[ReserveRequest]:
        listed = await client.reservations.list(reservations_pb2.ListReservationsRequest())
        named = {_name(each.definition): each for each in listed.reservations if each.name}
        self._ids = {name: each.id for name, each in named.items()}
        for each in named.values():
            each.definition.owner = each.principal
            each.definition.limited_protection = each.limited_protection
        return {name: _entry(each.definition) for name, each in named.items()}

    def resolve(self, wanted: Entries[ReserveRequest], context: Context) -> Entries[ReserveRequest]:
        self._notes = context.notes
        for name, entry in list(wanted.items()):
            request = entry.request
            is_fixed = request.start_ms and not (
                request.cron or request.earliest or request.standing
            )
            if is_fixed and request.start_ms + request.duration_ms <= context.now_ms:
                context.notes.append(f"reservation {name} is skipped, because its window is over")
                del wanted[name]
                continue
            old = context.current.get(self.section, {}).get(name)
            context.notes += _describe_ignored_settings(name, entry, old, context)
            if old or request.owner == context.principal or not context.manages_access:
                request.owner = ""  # It would change nothing, or be forbidden.
        result = super().resolve(wanted, context)
        created = {each.request.name for name, each in wanted.items() if name not in self._ids}
        context.notes += [
            f"reservation {name} has the same name under another quota, and is kept"
            for name, each in result.items()
            if name not in wanted and each.request.name in created
        ]
        return result

    def export(self, entries: Entries[ReserveRequest]) -> dict[str, Any]:
        counts = Counter(each.request.name for each in entries.values())
        return super().export(
            {
                name if counts[each.request.name] > 1 else each.request.name: _with_owner(each)
                for name, each in entries.items()
            }
        )

    def commands(self, requests: list[ReserveRequest]) -> Iterable[Command]:
        return map(parse_reserve, requests)

    async def write(self, request: ReserveRequest, client: Client) -> None:
        response = await client.reservations.reserve(request)
        windows = response.reservation.template.occurrences
        if codes := [each.code for each in windows if not each.reservation_id]:
            self._notes.append(
                f"reservation {_name(request)} could not book {len(codes)} of its next "
                f"{len(windows)} windows ({codes[0]}); the cluster keeps trying"
            )

    async def delete(self, request: ReserveRequest, client: Client) -> None:
        number = self._ids[_name(request)]
        try:
            await client.reservations.cancel(reservations_pb2.CancelReservationRequest(id=number))
        except Rejected as error:
            if error.code != WRONG_OWNER:
                raise
            reason = "pruned from the set-up file"
            try:
                await client.allocator.terminate(
                    allocator_pb2.TerminateRequest(allocation_id=number, reason=reason)
                )
            except Forbidden:
                raise error from None  # After a rejection, the other deletions go on.


def _describe_ignored_settings(
    name: str, entry: Entry[ReserveRequest], old: Entry[ReserveRequest] | None, context: Context
) -> Iterator[str]:
    """Yield a warning if the file's `owner` or `limited_protection` will not take effect."""
    request = entry.request
    if old is None:
        if request.owner not in ("", context.principal) and not context.manages_access:
            yield (
                f"reservation {name} is booked for {context.principal} instead of {request.owner}, "
                f"because naming an owner needs the permission {access.MANAGE_ACCESS}"
            )
        return
    remedy = "to change that, cancel the reservation and apply the file again"
    if not context.manages_access:
        remedy = "ask an administrator to change that"
    if request.owner not in ("", old.request.owner):
        yield f"reservation {name} keeps its owner {old.request.owner}; {remedy}"
    # An export leaves out `limited_protection: false`, but names the owner.
    is_stated = request.owner or (entry.source and "limited_protection" in entry.source.settings)
    is_edited = is_stated and request.limited_protection != old.request.limited_protection
    if is_edited and entry.settings == old.settings:
        value = str(old.request.limited_protection).lower()
        yield f"reservation {name} keeps `limited_protection: {value}`; {remedy}"


def _with_owner(entry: Entry[ReserveRequest]) -> Entry[ReserveRequest]:
    """Add the settings that are exported but not compared, since they alone change no reservation."""
    request = entry.request
    ownership = without_empty(
        owner=request.owner != access.LOCAL and request.owner,
        limited_protection=request.limited_protection,
    )
    return replace(entry, settings=entry.settings | ownership)


def _name(request: ReserveRequest) -> str:
    return f"{request.agent_type}/{request.name}"


def _parse(section: Section) -> ReserveRequest:
    quota, _, name = section.name.rpartition("/")
    settings = {"workflow_id": name, "agent_type": quota, **section.settings}
    if not name or quota not in ("", settings["agent_type"]):
        raise InvalidRequest("", "is not a valid name", "write NAME, or its agent_type/NAME")
    if settings.get("agent_id") and not settings["agent_type"]:
        raise InvalidRequest("agent_type", "is required with agent_id", "name the quota to charge")
    if "start_time" in settings and not is_earliest(settings["start_time"]):
        to_fixed_epoch_ms(settings["start_time"], field="start_time")
    if isinstance(listed := settings.get("constraints"), list):
        settings["constraints"] = [
            Constraint(**each) if _is_constraint(each) else each for each in listed
        ]
    earliest = settings.pop("earliest", False)
    if earliest:
        settings.setdefault("start_time", "earliest")
    ownership = ReserveRequest(
        owner=settings.pop("owner", ""),
        limited_protection=settings.pop("limited_protection", False),
    )
    request = build_reserve_request(name=name, **settings)
    request.MergeFrom(ownership)
    request.earliest |= earliest
    definition = definition_to_proto(parse_reserve(request))
    definition.MergeFrom(ownership)
    return definition


def _is_constraint(value: object) -> bool:
    return isinstance(value, dict) and value.keys() == {"key", "operator", "values"}


def _entry(request: ReserveRequest, source: Section | None = None) -> Entry[ReserveRequest]:
    settings = without_empty(
        agent_type=request.agent_type,
        workflow_id=request.workflow_id != request.name and request.workflow_id,
        resources=vector_to_whole_units(request.resources),
        nodes="all" if request.all_nodes else request.nodes,
        priority=request.priority != MEDIUM and PRIORITY_NAMES[request.priority].lower(),
        start_time=request.start_ms and format_exact_time(request.start_ms),
        earliest=request.earliest,
        standing=request.standing,
        tentative=request.tentative,
        **{key: getattr(request, key) for key in _TEXTS},
        **{
            key: format_exact_duration(ms)
            for key in _DURATIONS
            if (ms := getattr(request, f"{key}_ms"))
        },
        gpu_models=list(request.gpu_models),
        constraints=list(map(_format_constraint, request.constraints)),
        shared_with=sorted(request.shared_with),
    )
    return Entry(settings, request, source)


def _format_constraint(message: types_pb2.Constraint) -> str | dict[str, Any]:
    """Return a selector, or a table if a key or value contains selector syntax."""
    operator = Operator(message.operator).name
    text = (
        "!" * (operator == "NOT_EXISTS")
        + message.key
        + _SIGNS.get(operator, "")
        + ",".join(message.values)
    )
    with suppress(InvalidRequest):
        if parse_constraints([text]) == [message]:
            return text
    return {"key": message.key, "operator": operator.lower(), "values": list(message.values)}
