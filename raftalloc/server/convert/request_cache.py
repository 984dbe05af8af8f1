"""Cache converted Allocate requests by their bytes, since agents repeat the same requests.

Commands are immutable and exclude the principal and idempotency fields, so equal bytes give equal
commands. The exception is the agent type, which is matched against the quotas that the caller may
use. The key therefore includes those quotas, and a change of quotas or rules empties the cache.
A local request also depends on the fleet and the kinds, so a change of either empties a cache that has seen one.

Invalid requests are not cached, so a hit needs no validation. A request is cached on its second use,
so that names which never recur do not fill the cache. There are two levels:

    _commands   (caller's quotas, one serialized request)     -> Allocate command
    _lists      (caller's quotas, all requests of one batch)  -> their commands, as columns

A batch that repeats an earlier one's requests costs one lookup in `_lists`. Otherwise its list is
built from `_commands`, and only the requests that are missing there are parsed.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import serialize_form
from raftalloc.core import work
from raftalloc.core.encoding.blocks import COMMANDS, RecordColumns, records_to_columns
from raftalloc.core.model import commands
from raftalloc.core.model.required_rules import required_rules
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.core.state.quotas.references import named_types
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import local_requests, requests
from raftalloc.server.item_counts import BATCH_MAX
from raftalloc.server.rpc import parse_message
from raftalloc.server.unknown_fields import reject_top_level_unknown_fields, reject_unknown_fields

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import DefaultPolicy

CACHED_REQUESTS_MAX: Final = 16_384
CACHED_REQUEST_BYTES_MAX: Final = 1_024
"""Largest cached request. This bounds the cache to a few tens of megabytes."""
LISTS_MAX: Final = 64
LIST_BYTES_MAX: Final = 1 << 17
"""Count and size limits for cached request lists and their command columns."""


@dataclass(frozen=True, slots=True)
class CommandList:
    """A list of Allocate commands in columnar form.

    `distinct` has one command for each combination of agent type, pool, priority and `protected`.
    A columnar batch is authorized by checking only these commands. That is not enough for a list
    with `needs_row_checks`, so it must be converted row by row.
    """

    agent_types: Sequence[str]
    columns: RecordColumns
    distinct: Sequence[commands.Allocate]
    needs_row_checks: bool


class RequestCache:
    """Memoizes `requests.parse_allocate`. Call `at` before converting, from one event loop only."""

    def __init__(self, default_policy: DefaultPolicy) -> None:
        self._default_policy = default_policy
        self._commands: dict[tuple[tuple[str, ...], bytes], commands.Allocate] = {}
        self._lists: dict[tuple[tuple[str, ...], tuple[bytes, ...]], CommandList] = {}
        self._seen_once: set[int] = set()
        """Hashes of recent requests that are not cached."""
        self._within: tuple[str, ...] = ()
        self._state: State | None = None
        self._versions: tuple[object, ...] = ()
        self._fleet_version: tuple[object, ...] = ()
        self._has_local_requests = False

    def at(self, state: State, within: tuple[str, ...] = ()) -> RequestCache:
        """Select the state and the caller's quotas for the next conversions, and return the cache.

        `within` names the quota subtrees to which the caller is confined. Empty means all quotas.
        """
        versions = state.rules_version, state.quotas.version, named_types(state)
        # A restored fleet counts from zero.
        fleet_version = state.fleet, state.fleet.version, state.kinds.scopes, (*state.kinds.names,)
        may_be_misplaced = self._has_local_requests and fleet_version != self._fleet_version
        if versions != self._versions or may_be_misplaced:
            self._commands.clear()
            self._lists.clear()
            self._has_local_requests = False
        self._fleet_version = fleet_version
        self._state = state
        self._versions = versions
        self._within = within
        return self

    def parse_list(self, encoded_requests: tuple[bytes, ...]) -> CommandList:
        """Convert serialized requests that have no idempotency field.

        Raises InvalidRequest for the first invalid request.
        """
        command_list = self._lists.get((self._within, encoded_requests))
        if command_list is None:
            command_list = self._build_list(encoded_requests)
            if sum(map(len, encoded_requests)) <= LIST_BYTES_MAX:
                if len(self._lists) >= LISTS_MAX:
                    oldest_key = next(iter(self._lists))
                    del self._lists[oldest_key]
                self._lists[self._within, encoded_requests] = command_list
        return command_list

    def _build_list(self, encoded_requests: tuple[bytes, ...]) -> CommandList:
        # `_get_or_parse` does the same lookup. Trying it here first saves a call for each hit.
        allocates = [
            self._commands.get((self._within, data)) or self._get_or_parse(data)
            for data in encoded_requests
        ]
        layout = COMMANDS.layouts[COMMANDS.type_ids[commands.Allocate]]
        columns = records_to_columns(layout, allocates)
        by_checked_fields = {
            (command.agent_type, command.terms.pool, command.priority, command.protected): command
            for command in allocates
        }
        agent_types = [command.agent_type for command in allocates]
        needs_row_checks = any(map(self._needs_row_checks, allocates))
        return CommandList(agent_types, columns, list(by_checked_fields.values()), needs_row_checks)

    def _needs_row_checks(self, command: commands.Allocate) -> bool:
        """Return whether a command needs the checks that `Writer.submit` skips for columns."""
        is_shielded = command.protected or command.terms.await_release
        if is_shielded or command.reservation or command.reservation_id:
            return True  # Its authorization depends on further fields.
        if self._state is None or self._state.rules_version == RULES_VERSION:
            return False
        return required_rules(command) > self._state.rules_version

    def parse_command(self, request: allocator_pb2.AllocateRequest) -> commands.Allocate:
        """Convert a request that has no idempotency field. Raises InvalidRequest."""
        return self._get_or_parse(request.SerializeToString(), request)

    def _get_or_parse(
        self, data: bytes, request: allocator_pb2.AllocateRequest | None = None
    ) -> commands.Allocate:
        """Look up or convert `data`. Pass `request` if it is already parsed."""
        command = self._commands.get((self._within, data))
        if command is None:
            if request is None:
                request = parse_message(allocator_pb2.AllocateRequest, data)
                reject_idempotency(request)
            command = self._convert(request)
            self._has_local_requests |= request.HasField("local")
            if len(data) <= CACHED_REQUEST_BYTES_MAX and self._mark_seen(data):
                if len(self._commands) >= CACHED_REQUESTS_MAX:
                    self._evict()
                self._commands[self._within, data] = command
        return command

    def _convert(self, request: allocator_pb2.AllocateRequest) -> commands.Allocate:
        reject_unknown_fields(request)
        command = requests.parse_allocate(request, self._default_policy)
        if self._state is None:
            return command
        if (command.lost_grants or command.same_process) and not self._state.rules.former_holders:
            # The client adds these by itself, so they must not get a request refused.
            command = replace(command, lost_grants=(), same_process=False)
        command = local_requests.place(self._state, request, command)
        return match_agent_type(self._state, command, request.agent_type, self._within)

    def _mark_seen(self, data: bytes) -> bool:
        """Record a request, and return whether it was seen recently."""
        if hash(data) in self._seen_once:
            return True
        if len(self._seen_once) >= CACHED_REQUESTS_MAX:
            self._seen_once.clear()
        self._seen_once.add(hash(data))
        return False

    def parse_envelope(
        self, request: allocator_pb2.AllocateRequest, principal: str
    ) -> commands.CommandEnvelope:
        """Convert a request and attach its origin. Raises InvalidRequest."""
        work.spend(10)
        origin = requests.parse_origin(principal, request.idempotency)
        if origin.key and request.HasField("local"):  # The key affects its placement.
            return commands.CommandEnvelope(self._convert(request), origin)
        return commands.CommandEnvelope(
            self._get_or_parse(serialize_form(request), request), origin
        )

    def parse_batch(
        self, requests: Sequence[allocator_pb2.AllocateRequest], principal: str
    ) -> list[commands.CommandEnvelope]:
        """Convert a non-empty batch of at most `BATCH_MAX` allocations in total.

        Errors include the row, as in `requests[3].resources.cpu`.
        """
        if not requests:
            raise InvalidRequest("requests", "is empty", f"send 1 to {BATCH_MAX} requests")
        validation.max_items("requests", requests, BATCH_MAX)
        envelopes = []
        for row, request in enumerate(requests):
            try:
                # The cache checks the rest of the request.
                reject_top_level_unknown_fields(request.idempotency, "idempotency.")
                envelopes.append(self.parse_envelope(request, principal))
            except InvalidRequest as error:
                field = f"requests[{row}].{error.field}"
                raise InvalidRequest(field, error.problem, error.remedy) from error
        check_total_count("requests", sum(max(request.count, 1) for request in requests))
        return envelopes

    def _evict(self) -> None:
        """Evict the older half. Requests still in use are cached again on their next miss."""
        for key in list(self._commands)[: CACHED_REQUESTS_MAX // 2]:
            del self._commands[key]


def reject_idempotency(request: allocator_pb2.AllocateRequest) -> None:
    """Raise InvalidRequest if a request shared by batch rows sets `idempotency`."""
    if request.HasField("idempotency"):
        raise InvalidRequest(
            "idempotency", "is not allowed in forms", "use the session and sequence columns"
        )


def check_total_count(field: str, total: int) -> None:
    """Raise InvalidRequest if a batch requests more allocations than one entry may decide."""
    if total > BATCH_MAX:
        problem = f"the counts add up to {total} allocations"
        raise InvalidRequest(field, problem, f"request at most {BATCH_MAX} per batch")
