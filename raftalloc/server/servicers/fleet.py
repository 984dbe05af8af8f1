"""The Fleet service: manage nodes and cluster-wide resource providers."""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from raftalloc.api.machine_identity import BOOT_ID, HOSTNAME, card_uuids
from raftalloc.api.pooled_providers import describe_pooling
from raftalloc.api.v1 import fleet_pb2
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.core import work
from raftalloc.core.access.authority import UNRESTRICTED
from raftalloc.core.access.targets import node_target
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.accounting.pricing import price_class
from raftalloc.core.model.cluster.access import ClaimNodes
from raftalloc.core.model.events import NodeRegistered
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.fleet.offers import offered_kinds
from raftalloc.core.model.quantities import KINDS_MAX
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.core.query import views
from raftalloc.core.query.withheld_cards import sees_processes
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Unavailable,
)
from raftalloc.server import validation
from raftalloc.server.auth.nodes import (
    acquired_by_registration,
    check_registration,
    check_reported,
    may_report_idleness,
)
from raftalloc.server.convert import (
    node_assignments,
    node_columns,
    requests,
    responses,
    throttle_requests,
)
from raftalloc.server.machines import duplicates
from raftalloc.server.machines.abandoned import find_abandoned
from raftalloc.server.machines.reports import fit_report
from raftalloc.server.status import rejection_to_error

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2
    from raftalloc.core.model.records import Outcome
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.ticker import Ticker


def _is_machine_report(command: commands.MergeNode) -> bool:
    return command.source in (node_layers.PROGRAM, node_layers.AGENT) and not command.provider


def _is_repriced(old: NodeRegistered | None, new: NodeRegistered) -> bool:
    if old is None:
        return False
    return price_class(old.attributes, old.devices) != price_class(new.attributes, new.devices)


def _cards_only_in(node: NodeRegistered | None, other: NodeRegistered | None) -> list[str]:
    if node is None or other is None:
        return []
    others = identify_cards(other)
    return [card.number for card in identify_cards(node) if not any(map(card.matches, others))]


def _machine_keys(request: fleet_pb2.RegisterNodeRequest) -> list[str]:
    """Return the names that identify a request's machine, sorted so that locking cannot deadlock."""
    machine = request.merge.discovered.attributes
    names = {request.node_id, machine.get(HOSTNAME, ""), machine.get(BOOT_ID, "")}
    return sorted((names | card_uuids(machine)) - {""})


class FleetServicer:
    """See protos/raftalloc/api/v1/fleet.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self,
        *,
        engine: Engine,
        writer: Writer,
        ticker: Ticker,
        heartbeat_timeout_ms: int,
        api_rate_limit: str = "",
    ) -> None:
        self._engine = engine
        self._writer = writer
        self._ticker = ticker
        self._heartbeat_timeout_ms = heartbeat_timeout_ms
        self._api_rate_limit = api_rate_limit
        self._machine_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        # Only an embedded replica keeps these: any node not reported to it is from a past run.
        self._reported_nodes: set[str] | None = set() if writer.is_embedded else None
        writer.add_handlers(self, "Fleet")

    async def RegisterNode(
        self, request: fleet_pb2.RegisterNodeRequest, call: Call
    ) -> fleet_pb2.RegisterNodeResponse:
        """Add or update a node or provider."""
        command = requests.parse_registration(request)
        if command.node_id == UNPLACED:
            raise InvalidRequest("node_id", f"{UNPLACED} is reserved", "choose another name")
        async with AsyncExitStack() as locks:
            # Concurrent registrations of one machine must see each other, whatever their node IDs.
            for key in _machine_keys(request):
                await locks.enter_async_context(self._machine_locks.setdefault(key, asyncio.Lock()))
            if isinstance(command, commands.MergeNode) and _is_machine_report(command):
                return await self._register_report(command, request, call)
            check_registration(self._engine.state, call.authority, command)
            return await self._register(command, request, call)

    async def _register_report(
        self, command: commands.MergeNode, request: fleet_pb2.RegisterNodeRequest, call: Call
    ) -> fleet_pb2.RegisterNodeResponse:
        """Apply a machine's report about itself, to the existing node for that machine if there is one."""
        await self._writer.catch_up()
        call.authority.check(self._engine.state, command)
        await self._remove_abandoned(command, call)
        state = self._engine.state
        if command.node_id not in state.pools.managed:
            command = replace(command, node_id=duplicates.choose_node_id(state.fleet, command))
        try:
            check_registration(state, call.authority, command)
        except Forbidden:
            node = views.node(state, command.node_id)
            if node is None or not duplicates.is_program_on_node(state.fleet, command):
                raise
            call.authority.check(state, command)
            # The program needs only the node's ID. The owner sends the heartbeats.
            return fleet_pb2.RegisterNodeResponse(
                node=responses.node_to_proto(node), index=state.index
            )
        command, notes = fit_report(state.fleet, command, embedded=self._writer.is_embedded)
        response = await self._register(command, request, call)
        response.notes.extend(notes)
        if self._reported_nodes is not None:
            self._reported_nodes.add(command.node_id)
        return response

    async def _remove_abandoned(self, command: commands.MergeNode, call: Call) -> None:
        """Remove the nodes that a report replaces, if the caller may report them."""
        origin = commands.Origin(call.principal)
        for node_id in find_abandoned(self._engine.state, command, self._reported_nodes):
            state = self._engine.state
            with suppress(Forbidden):
                call.authority.check_target(state, node_target(state, node_id))
                check_registration(state, call.authority, replace(command, node_id=node_id))
                removal = commands.CommandEnvelope(commands.RemoveNode(node_id), origin)
                await self._writer.submit([removal], replace(call, authority=UNRESTRICTED))

    async def _register(
        self,
        command: commands.RegisterNode | commands.MergeNode,
        request: fleet_pb2.RegisterNodeRequest,
        call: Call,
    ) -> fleet_pb2.RegisterNodeResponse:
        known_kinds = list(self._engine.state.kinds.names)
        before = self._engine.state.fleet.find(command.node_id)
        try:
            outcome, budget_warnings = await self._submit(command, request.idempotency, call)
        except Rejected as error:
            if (error.code, error.field) == (rejections.NODE_STATE, "capacity"):
                raise requests.empty_capacity_error() from error
            raise
        acquired = acquired_by_registration(self._engine.state, call.authority, command)
        await self._record_owner(acquired, call)
        if self._api_rate_limit:
            await self._add_rate_limits(request, call)
        node = views.node(self._engine.state, command.node_id)
        notes = [
            f"{kind} is a new resource kind. A cluster can use {KINDS_MAX} kinds at a time"
            for kind in dict.fromkeys(offered_kinds(command))
            if is_custom_kind(kind)
            and kind not in known_kinds
            and kind in self._engine.state.kinds.names
        ]
        if command.provider:
            notes += self._pooling_notes(command.node_id, before, call)
        after = self._engine.state.fleet.find(command.node_id)
        return fleet_pb2.RegisterNodeResponse(
            node=responses.node_to_proto(node) if node else None,
            index=outcome.index,
            heartbeat_timeout_ms=self._heartbeat_timeout_ms,
            notes=notes,
            budget_warnings=budget_warnings,
            added_cards=_cards_only_in(after, before),
            removed_cards=_cards_only_in(before, after),
        )

    def _pooling_notes(self, provider: str, before: NodeRegistered | None, call: Call) -> list[str]:
        state = self._engine.state
        view = call.view(state)
        providers = filter(None, (state.fleet.registered[row] for row in state.fleet.providers()))
        offered = {
            each.node_id: dict(each.capacity)
            for each in work.counted(providers, 2)
            if view is None or view.sees_node(each.node_id)
        }
        known = dict(before.capacity) if before else {}
        return list(describe_pooling(provider, offered.get(provider, {}).keys() - known, offered))

    async def _submit(
        self,
        command: commands.RegisterNode | commands.MergeNode,
        idempotency: types_pb2.Idempotency,
        call: Call,
    ) -> tuple[Outcome, list[str]]:
        """Submit the command, unless it would offer a GPU that another node offers.

        Return its outcome, and the budget warnings if it gives the node other prices.
        """
        state = self._engine.state
        call.authority.check(state, command)
        node = (
            node_layers.merge(state.fleet.find(command.node_id), command)
            if isinstance(command, commands.MergeNode)
            else node_layers.from_plain_command(command)
        )
        watch = None
        if not isinstance(node, Rejection):
            duplicates.check_cards_offered_once(state.fleet, node)
            if _is_repriced(state.fleet.find(command.node_id), node):
                watch = self._writer.watch_budgets(call)
        outcome = await self._writer.execute(command, idempotency, call)
        return outcome, watch.describe(self._engine.state) if watch else []

    async def _record_owner(self, node_ids: tuple[str, ...], call: Call) -> None:
        """Record the caller as the owner. If that fails, its next report tries again."""
        if node_ids:
            claim = ClaimNodes(call.principal, node_ids)
            origin = commands.Origin(call.principal)
            with suppress(Unavailable, OutcomeUnknown, Overloaded):
                await self._writer.submit([commands.CommandEnvelope(claim, origin)], call)

    async def _add_rate_limits(self, provider: fleet_pb2.RegisterNodeRequest, call: Call) -> None:
        """Give the configured rate limit to each of a provider's APIs that has none."""
        for name in throttle_requests.api_limit_names(provider):
            if not self._engine.state.throttle.provider(name).spec().rates:
                request = build_set_rate_limit_request(name, requests=self._api_rate_limit)
                command = throttle_requests.parse_set_limit(request)
                await self._writer.execute(
                    command, request.idempotency, replace(call, authority=UNRESTRICTED)
                )

    async def Heartbeat(
        self, request: fleet_pb2.HeartbeatRequest, call: Call
    ) -> fleet_pb2.HeartbeatResponse:
        """Record node liveness and load in the ticker, which is active only on the leader."""
        node_ids = requests.parse_node_ids(request.node_ids)
        measured = requests.parse_measurements(request)
        if not call.scope.is_cluster_wide:
            state = self._engine.state
            # An unknown node must learn that it has to register again.
            for node_id in (each for each in (*node_ids, *measured) if state.fleet.row(each) >= 0):
                call.authority.check_target(state, node_target(state, node_id))
        for index, node_id in enumerate(measured):
            if views.is_provider(self._engine.state, node_id):
                problem = f"{node_id} is a provider"
                remedy = "report measured load only for nodes"
                raise InvalidRequest(f"measured[{index}].node_id", problem, remedy)
        idle_ms = {
            node_id: cards
            for node_id, cards in requests.parse_idle_gpus(request).items()
            if may_report_idleness(self._engine.state, call.authority, node_id)
        }
        unowned = check_reported(self._engine.state, call.authority, (*node_ids, *measured))
        for load in request.measured:
            if load.only_fills:
                del measured[load.node_id]
        unknown = self._ticker.heartbeat(node_ids, measured, requests.parse_busy_devices(request))
        self._ticker.record_idle_gpus(idle_ms)
        await self._record_owner(unowned, call)
        return fleet_pb2.HeartbeatResponse(unknown_node_ids=unknown)

    async def ListRestrictions(
        self, request: fleet_pb2.ListRestrictionsRequest, call: Call
    ) -> fleet_pb2.ListRestrictionsResponse:
        """Return the limits on nodes that an external scheduler must respect."""
        return node_assignments.list_restrictions(request, self._engine.state, call.principal)

    async def ListNodes(
        self, request: fleet_pb2.ListNodesRequest, call: Call
    ) -> fleet_pb2.ListNodesResponse:
        """Return a page of nodes and providers, or the one named by `node_id`."""
        limit = validation.page_size(
            request.page_size, node_columns.PAGE_MAX if request.in_columns else validation.PAGE_MAX
        )
        node_id = validation.optional_name("node_id", request.node_id)
        after = validation.optional_name("page_after", request.page_after)
        state = self._engine.state
        index = self._engine.index
        view = call.view(state)
        if request.in_columns:
            if node_id:
                raise InvalidRequest(
                    "in_columns", "cannot be combined with node_id", "set only one"
                )
            rows = views.node_rows(
                state, after=after, providers_only=request.providers_only, view=view
            )
            return node_columns.build_page(state, rows, limit)
        to_proto = partial(responses.node_to_proto, with_processes=sees_processes(view))
        if node_id:
            node = views.node(state, node_id)
            if node is None or (view and not view.sees_node(node_id)):
                raise rejection_to_error(Rejection(rejections.UNKNOWN_NODE, "node_id", node_id))
            return fleet_pb2.ListNodesResponse(nodes=[to_proto(node)], index=index)
        nodes = views.nodes(
            state, after=after, limit=limit + 1, providers_only=request.providers_only, view=view
        )
        page = nodes[:limit]
        return fleet_pb2.ListNodesResponse(
            nodes=[to_proto(each) for each in page],
            next_page_after=page[-1].node_id if len(nodes) > limit else "",
            index=index,
        )
