"""The write path shared by all servicers."""

from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message_factory import GetMessageClass

from raftalloc.api.v1.quotas_pb2 import ApplyQuotasRequest
from raftalloc.core import work
from raftalloc.core.access.quota_changes.tree import QuotaCommand
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.costs import SetPrices
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.commands import (
    AdjustSpending,
    ApplyQuotas,
    CommandEnvelope,
    DelegateBudget,
    Tick,
)
from raftalloc.core.model.records import REJECTED
from raftalloc.core.model.required_rules import RULES_REMEDY, required_rules
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.core.model.throttling.throttle import SetRateLimit
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.errors import Rejected
from raftalloc.server.auth.quotas import check_delegation, confine_change, confine_rate_limit
from raftalloc.server.auth.quotas_above import replace_rejection
from raftalloc.server.budget_warnings import BudgetWatch
from raftalloc.server.convert import requests
from raftalloc.server.convert.batch_rank import rank_unparsed
from raftalloc.server.convert.quotas import fill_budget_actions
from raftalloc.server.convert.write_rpcs import WRITE_RPCS, WriteRpc
from raftalloc.server.edits.in_flight import WritesInFlight, read_version
from raftalloc.server.registered_kinds import check_kinds
from raftalloc.server.retries import (
    edit_idempotency,
    find_first_outcome,
    find_stored_outcome,
    restore_default_quota,
)
from raftalloc.server.rpc import BULK_BYTES_MIN, SERVICES, STREAM
from raftalloc.server.status import INDEX, RULES, rejection_to_error
from raftalloc.service.fsm.engine import affected_ids_by_outcome
from raftalloc.service.leader.backlog import URGENT_COMMANDS_MAX
from raftalloc.service.leader.proposer import BATCH_COMMANDS_MAX, ProposalResult
from raftalloc.service.leader.space_guard import NEW_WORK, command_types

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from google.protobuf.message import Message

    from raftalloc.api.v1 import types_pb2
    from raftalloc.core.model.commands import Command
    from raftalloc.core.model.records import Outcome
    from raftalloc.errors import Overloaded
    from raftalloc.server.convert.batch_request import ParsedBatch
    from raftalloc.server.edits.in_flight import Subject
    from raftalloc.server.retries import Edit
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.new_budgets import NewBudgets
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.proposer import Proposer
    from raftalloc.service.steps import Steps


PROPOSE_SHARE: Final = 0.9
"""The part of its timeout after which unproposed work is shed. A timeout would leave its outcome unknown."""


class Writer:
    """Submits commands and records their log index in the call's trailing metadata."""

    def __init__(
        self,
        proposer: Proposer,
        engine: Engine,
        *,
        embedded: bool = False,
        space_refusal: Callable[[], Overloaded | None] = lambda: None,
        new_budgets: NewBudgets | None = None,
    ) -> None:
        """Create a writer. `space_refusal` returns the error for new work while disk space is low."""
        self._space_refusal = space_refusal
        self._new_budgets = new_budgets
        self._proposer = proposer
        self._engine = engine
        self._in_flight = WritesInFlight()
        self.is_embedded = embedded

    def add_handlers(self, servicer: object, service: str) -> None:
        """Add a method to `servicer` for each RPC of `service` that has a row in `WRITE_RPCS`."""
        for method in SERVICES[f"raftalloc.api.v1.{service}"].methods:
            rpc = WRITE_RPCS.get(GetMessageClass(method.input_type))
            if rpc is not None:
                assert not hasattr(servicer, method.name), f"{method.full_name} has two handlers"
                response_type = GetMessageClass(method.output_type)
                setattr(servicer, method.name, partial(self._handle, rpc, response_type))

    async def _handle(
        self, rpc: WriteRpc[Any], response_type: Callable[..., Message], request: Any, call: Call
    ) -> Message:
        command = await self._build_command(request, call)
        changes_budgets = isinstance(command, QuotaCommand | AdjustSpending)
        watch = self.watch_budgets(call) if changes_budgets else None
        outcome = await self._write(command, request.idempotency, call)
        if rpc.to_response is None:
            response = response_type(index=outcome.index)
        else:
            response = rpc.to_response(request, outcome, self._engine.state)
        if watch:
            response.MergeFrom(response_type(budget_warnings=watch.describe(self._engine.state)))
        return response

    def watch_budgets(self, call: Call) -> BudgetWatch:
        """Remember the budgets before a write, so that its reply can warn of those that it weakens."""
        return BudgetWatch(self._engine.state, call.authority.scope_of(VIEW))

    async def edit(
        self,
        request: Edit,
        subject: Subject,
        resolve: Callable[[], Message | SetPrices],
        call: Call,
    ) -> Outcome:
        """Apply a patch once, and return the outcome of its first attempt. Raises Rejected.

        `resolve` merges the patch with the current state into a request of `WRITE_RPCS`, or a price list. The state
        machine would store a conflict as the caller's outcome, so conflicts are avoided here.
        """
        idempotency = edit_idempotency(call.principal, request)
        origin = requests.parse_origin(call.principal, idempotency)
        await self.catch_up()
        while True:
            await self._proposer.wait_for_abandoned()
            if write := self._in_flight.find(subject):
                await write.wait()
                continue
            if outcome := find_first_outcome(self._engine.state, origin):
                return self._repeat(outcome, call)
            version = read_version(self._engine.state, subject)
            # This can wait for the log, so the object may change meanwhile.
            merged = resolve()
            command = (
                merged if isinstance(merged, SetPrices) else await self._build_command(merged, call)
            )
            if (
                self._in_flight.find(subject)
                or read_version(self._engine.state, subject) != version
            ):
                continue
            try:
                return await self._write(command, idempotency, call)
            except Rejected as error:
                # An earlier attempt was applied first, so the next turn finds its outcome.
                if error.code != rejections.KEY_REUSED:
                    raise

    async def _write(
        self, command: Command, idempotency: types_pb2.Idempotency, call: Call
    ) -> Outcome:
        """Like `execute`, but let edits wait for the command, and the reply for its new budgets."""
        started_ms = self._engine.state.now_ms
        with self._in_flight.track(command):
            outcome = await self.execute(command, idempotency, call)
        if isinstance(command, ApplyQuotas) and self._new_budgets:
            await self._new_budgets.wait_for_count(started_ms, call)
        return outcome

    def _repeat(self, outcome: Outcome, call: Call) -> Outcome:
        state = self._engine.state
        call.trailing[INDEX] = str(state.index)
        call.trailing[RULES] = str(state.rules_version)
        if outcome.rejection is not None:
            raise rejection_to_error(outcome.rejection)
        return outcome

    async def _build_command(self, request: Any, call: Call) -> Command:
        """Convert a request of `WRITE_RPCS`, and complete it from the state and the caller's scope."""
        rpc = WRITE_RPCS[type(request)]
        if isinstance(request, ApplyQuotasRequest):
            fill_budget_actions(self._engine.state, request)
        explicit_type = getattr(request, "agent_type", "")
        command = match_agent_type(
            self._engine.state, rpc.to_command(request), explicit_type, call.scope.confined_to
        )
        if isinstance(command, FireTrigger):
            command = replace(command, quotas=call.scope.quotas)
        elif isinstance(command, QuotaCommand):
            command = confine_change(self._engine.state, call.authority, command)
        elif isinstance(command, SetRateLimit):
            await self.catch_up()  # An omitted setting is read from the state.
            names_nested = request.limit.HasField("nested")
            command = confine_rate_limit(
                self._engine.state, call.authority, command, names_nested=names_nested
            )
        elif isinstance(command, DelegateBudget):
            check_delegation(self._engine.state, call.authority, command)
        return command

    def build_envelope(
        self, command: Command, idempotency: types_pb2.Idempotency, call: Call
    ) -> CommandEnvelope:
        """Attach the caller's principal and idempotency fields to a command."""
        return CommandEnvelope(command, requests.parse_origin(call.principal, idempotency))

    async def admit_batch(self, batch: Message, rows: int, call: Call) -> None:
        """Wait for a batch's turn to be parsed, or raise Overloaded. See `Proposer.shed_early`."""
        if call.refusal is not None:
            return
        rows = min(rows, BATCH_COMMANDS_MAX)  # A larger batch must not shed others before it fails.
        get_rank = cache(partial(rank_unparsed, batch))
        turns = self._proposer.bulk_turns
        self._proposer.shed_early(get_rank, rows, call.principal, ahead=turns.waiting_commands)
        # The later messages of a stream must not overtake this one.
        if batch.ByteSize() > BULK_BYTES_MIN and STREAM not in call.metadata:
            await turns.wait_for_turn(rows)
            self._proposer.shed_early(get_rank, rows, call.principal)

    def fail_refused_rows(self, batch: ParsedBatch, call: Call) -> ParsedBatch:
        """Fail the refused rows of a mixed batch, so that the rest proceeds.

        A call limit and low disk space refuse new work. In a call with a `refusal`, only the retries proceed.
        """
        refusal = call.refusal or call.new_work_refusal or self._space_refusal()
        if refusal is None:
            return batch
        if call.refusal is None and call.new_work_refusal is None:
            kinds = command_types(batch.envelopes)
            if len({issubclass(kind, NEW_WORK) for kind in kinds}) < 2:
                return batch
        envelopes, row_numbers, failures = [], [], dict(batch.failures)
        for row, envelope in work.counted(zip(batch.row_numbers, batch.envelopes, strict=True), 5):
            is_refused = (
                not self._is_retry(envelope) if call.refusal else self._is_new_work(envelope)
            )
            if is_refused:
                failures[row] = refusal
            else:
                envelopes.append(envelope)
                row_numbers.append(row)
        if not envelopes:
            raise refusal
        return replace(batch, envelopes=envelopes, row_numbers=row_numbers, failures=failures)

    def _find_stored_outcome(self, envelope: CommandEnvelope) -> Outcome | None:
        work.spend(20)
        return find_stored_outcome(self._engine.state, envelope, self._engine.now_ms)

    def _replay(self, envelopes: Sequence[CommandEnvelope], refusal: Overloaded) -> ProposalResult:
        """Return the stored outcomes without a log entry. Raise `refusal` if any command is new."""
        outcomes = []
        for envelope in envelopes:
            outcome = self._find_stored_outcome(envelope)
            if outcome is None:
                raise refusal
            outcomes.append(outcome)
        return self._stored_result(envelopes, outcomes)

    def find_first_result(self, envelope: CommandEnvelope, call: Call) -> ProposalResult | None:
        """Return the stored outcome if an earlier attempt had this very command, or else None."""
        if envelope.origin.key:
            envelope = restore_default_quota(self._engine.state, envelope, call.scope.confined_to)
        outcome = self._find_stored_outcome(envelope)
        if outcome is None or not outcome.replayed:
            return None
        return self._stored_result([envelope], [outcome])

    def _stored_result(
        self, envelopes: Sequence[CommandEnvelope], outcomes: Sequence[Outcome]
    ) -> ProposalResult:
        state = self._engine.state
        granted = Grants.capture(state, affected_ids_by_outcome(envelopes, outcomes))
        return ProposalResult(outcomes, state.index, state.now_ms, granted)

    async def submit(self, envelopes: Sequence[CommandEnvelope], call: Call) -> ProposalResult:
        """Submit commands and return their outcomes, including rejections. Raises Forbidden."""
        # Decoding a columnar batch would be slow. Its parser has checked the distinct requests,
        # and diverts a batch that needs more; see `CommandList`.
        if not isinstance(envelopes, CommandColumns):
            state = self._engine.state
            if (within := call.scope.confined_to) and any(each.origin.key for each in envelopes):
                envelopes = [
                    restore_default_quota(state, each, within)
                    for each in work.counted(envelopes, 20)
                ]
            for each in envelopes:
                self.check(call, each.command)
            if state.rules_version < RULES_VERSION:
                needed = max((required_rules(each.command) for each in envelopes), default=0)
                await self.require_rules(needed)
        if call.refusal is not None:
            result = self._replay(envelopes, call.refusal)
        else:
            self._check_space(envelopes)
            result = await self._proposer.submit(
                envelopes,
                stream=str(call.metadata.get(STREAM, "")),
                delay=call.delay_seconds,
                shed_at=_shed_time(call),
            )
        self._set_trailers(call, result)
        if len(envelopes) > URGENT_COMMANDS_MAX:
            await self._proposer.bulk_turns.wait_for_turn(len(envelopes))
        return result

    def commit(self, envelope: CommandEnvelope, call: Call) -> Steps[ProposalResult]:
        """Submit one command from the intake loop, and return its outcome. Raises Forbidden."""
        if envelope.origin.key:
            envelope = restore_default_quota(self._engine.state, envelope, call.scope.confined_to)
        self.check(call, envelope.command)
        envelopes: Sequence[CommandEnvelope] = (envelope,)
        current = self._engine.state.rules_version
        if current < RULES_VERSION and (version := required_rules(envelope.command)) > current:
            yield partial(self.require_rules, version)
        if call.refusal is not None:
            result = self._replay(envelopes, call.refusal)
        else:
            self._check_space(envelopes)
            stream = str(call.metadata.get(STREAM, ""))
            result = yield from self._proposer.commit(
                envelopes,
                call.waker,
                stream=stream,
                delay=call.delay_seconds,
                shed_at=_shed_time(call),
                is_blocked=call.is_blocked,
            )
        self._set_trailers(call, result)
        return result

    def commit_or_raise(self, envelope: CommandEnvelope, call: Call) -> Steps[Outcome]:
        """Like `commit`, but raise Rejected for a rejection."""
        result = yield from self.commit(envelope, call)
        if call.authority.only_calls:
            self._raise_if_rejected_above(result.outcomes[0], call)
        return self.raise_if_rejected(envelope, result.outcomes[0])

    def _raise_if_rejected_above(self, outcome: Outcome, call: Call) -> None:
        """Raise a rejection by a quota above the caller's scope without that quota's name and figures."""
        view = call.view(self._engine.state) if outcome.status == REJECTED else None
        if view and outcome.rejection and (error := replace_rejection(view, outcome.rejection)):
            raise error

    def _set_trailers(self, call: Call, result: ProposalResult) -> None:
        call.trailing[INDEX] = str(result.index)
        call.trailing[RULES] = str(self._engine.state.rules_version)

    def _check_space(self, envelopes: Sequence[CommandEnvelope]) -> None:
        """Raise Overloaded for new work while disk space is low."""
        refusal = self._space_refusal()
        if refusal is None:
            return
        has_work = any(issubclass(kind, NEW_WORK) for kind in command_types(envelopes))
        if has_work and any(map(self._is_new_work, work.counted(envelopes, 5))):
            raise refusal

    def _is_new_work(self, envelope: CommandEnvelope) -> bool:
        return isinstance(envelope.command, NEW_WORK) and not self._is_retry(envelope)

    def _is_retry(self, envelope: CommandEnvelope) -> bool:
        outcome = self._find_stored_outcome(envelope)
        if outcome is None:
            return False
        # This rejection is for a new key, and is not stored.
        return outcome.rejection is None or outcome.rejection.code != rejections.KEYS_EXHAUSTED

    def check(self, call: Call, command: Command) -> None:
        """Raise Forbidden or InvalidRequest if the caller cannot submit a command in this state."""
        state = self._engine.state
        call.authority.check(state, command)
        # A new leader may not have applied a registration yet. The state machine then decides.
        if self._proposer.is_active_leader:
            check_kinds(state, command)

    @property
    def is_caught_up(self) -> bool:
        """Whether this replica leads, and has applied the entries of earlier terms."""
        return self._proposer.is_active_leader

    async def catch_up(self) -> None:
        """Wait until a new leader has applied the entries of earlier terms."""
        if not self.is_caught_up:
            await self._proposer.submit([CommandEnvelope(Tick())])

    async def require_rules(self, version: int) -> None:
        """Raise Rejected unless the cluster uses rules `version` or later."""
        if version > self._engine.state.rules_version:
            await self.catch_up()
        if version > (current := self._engine.state.rules_version):
            raise Rejected(
                rejections.RULES_UNKNOWN,
                f"this feature requires rules version {version}, but the cluster uses version {current}",
                remedy=RULES_REMEDY,
            )

    async def execute(
        self, command: Command, idempotency: types_pb2.Idempotency, call: Call
    ) -> Outcome:
        """Submit one command and return its outcome. Raises Rejected."""
        envelope = self.build_envelope(command, idempotency, call)
        result = await self.submit([envelope], call)
        outcome = result.outcomes[0]
        if call.authority.only_calls:
            self._raise_if_rejected_above(outcome, call)
        view = None
        if outcome.status == REJECTED:
            view = TenantView(self._engine.state, call.authority.scope_of(VIEW), call.principal)
        return self.raise_if_rejected(envelope, outcome, view)

    def raise_if_rejected(
        self, envelope: CommandEnvelope, outcome: Outcome, view: TenantView | None = None
    ) -> Outcome:
        """Return `outcome`, or raise Rejected with details from the current state."""
        if outcome.status == REJECTED:
            assert outcome.rejection is not None, "a rejected outcome must have a rejection"
            raise rejection_to_error(
                add_rejection_details(self._engine.state, envelope, outcome.rejection, view)
            )
        return outcome


def _shed_time(call: Call) -> float | None:
    if call.timeout_seconds is None:
        return None
    return call.started_at + PROPOSE_SHARE * call.timeout_seconds
