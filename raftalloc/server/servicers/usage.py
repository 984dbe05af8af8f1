"""The Usage service: current utilization and usage reports.

The servicer validates a report request, and `ReportBuilder` computes it in the query worker. The
worker rewinds to the start of the period and replays event blocks into a ledger, verifying the hash
chain. The replica only has to read blocks, and the time and memory limits of historical reads
apply.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.analytics.ledger import GROUPINGS, KIND, NODE, RESERVED, USED, Ledger
from raftalloc.analytics.opening import open_ledger
from raftalloc.analytics.rates import MODES, PICOS_PER_MICRO, RATE_MAX, SUM, Rates
from raftalloc.api.v1 import ledger_pb2
from raftalloc.core.codec import entries
from raftalloc.core.model.quantities import unit_scale
from raftalloc.core.query import views
from raftalloc.core.state.quotas import QUOTA_DEPTH_MAX
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import requests, responses
from raftalloc.server.convert.rollups import parse_query, result_to_proto

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import rollups_pb2, usage_pb2
    from raftalloc.core.state.root import State
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import HistoricalReads
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
RATES_MAX: Final = 1_000
LEVEL_DEFAULT: Final = 1
SECOND_MS: Final = 1000


class UsageServicer:
    """See protos/raftalloc/api/v1/usage.proto."""

    def __init__(
        self,
        *,
        engine: Engine,
        clock: ClusterClock,
        historical: HistoricalReads | None = None,
        rollups: RollupReads | None = None,
    ) -> None:
        """Create the servicer. `historical` is None inside the query worker."""
        self._engine = engine
        self._clock = clock
        self._historical = historical
        self._rollups = rollups

    async def Utilization(
        self, request: usage_pb2.UtilizationRequest, call: Call
    ) -> usage_pb2.UtilizationResponse:
        """Return fleet-wide utilization by resource kind."""
        requests.reject_unknown_fields(request)
        state = self._engine.state
        # State time does not advance in an idle cluster, but clients use this value as "now".
        at_ms = max(self._clock.now_ms(), state.now_ms)
        return responses.utilization_to_proto(views.utilization(state), self._engine.index, at_ms)

    async def Report(
        self, request: ledger_pb2.ReportRequest, call: Call
    ) -> ledger_pb2.ReportResponse:
        """Report usage and cost over a period."""
        check_report(request)
        assert self._historical is not None, "Usage.Report cannot be called on a historical state"
        return await self._historical.report(request)

    async def Rollups(
        self, request: rollups_pb2.RollupsRequest, call: Call
    ) -> rollups_pb2.RollupsResponse:
        """Return totals or time series."""
        assert self._rollups is not None
        return result_to_proto(await self._rollups.query(parse_query(request), call))


def check_report(request: ledger_pb2.ReportRequest) -> None:
    """Validate a report request and normalize its keywords. Raises InvalidRequest."""
    requests.reject_unknown_fields(request)
    request.by = validation.one_of("by", request.by, GROUPINGS)
    validation.time_ms("from_ms", request.from_ms)
    validation.time_ms("until_ms", request.until_ms)
    if request.until_ms and request.until_ms < request.from_ms:
        problem = f"{request.until_ms} is before from_ms {request.from_ms}"
        raise InvalidRequest("until_ms", problem, "use an end time after the start time")
    validation.int_in_range("level", request.level, 0, QUOTA_DEPTH_MAX)
    validation.max_items("rates", request.rates, RATES_MAX)
    for index, rate in enumerate(request.rates):
        field = f"rates[{index}]"
        requests.reject_unknown_fields(rate)
        validation.vector(f"{field}.kind", {rate.kind: 1}, 1, 1)
        validation.optional_name(f"{field}.node_class", rate.node_class)
        validation.int_in_range(f"{field}.micros_per_hour", rate.micros_per_hour, 0, RATE_MAX)
        validation.int_in_range(
            f"{field}.picos_per_hour", rate.picos_per_hour, 0, PICOS_PER_MICRO - 1
        )
    mode = request.billing = validation.one_of("billing", request.billing or SUM, MODES)
    if mode != SUM and request.by in (KIND, NODE):
        problem = f"{mode!r} bills whole allocations and cannot be grouped by {request.by}"
        raise InvalidRequest("billing", problem, "use 'sum' billing or group by another field")


class ReportBuilder:
    """Accumulates one usage report in the query worker."""

    def __init__(self, request: ledger_pb2.ReportRequest, state: State) -> None:
        """Open the ledger with the state at the start of the period."""
        self._request = request
        self._from_index = self._index = state.index
        mode = request.billing or SUM
        picos = {
            (rate.kind, rate.node_class): rate.micros_per_hour * PICOS_PER_MICRO
            + rate.picos_per_hour
            for rate in request.rates
        }
        level = request.level if request.HasField("level") else LEVEL_DEFAULT
        self._ledger = Ledger(
            request.by, from_ms=request.from_ms, level=level, rates=Rates(picos, mode)
        )
        open_ledger(self._ledger, state)

    def add(self, blocks: Sequence[tuple[int, bytes]], until_index: int) -> None:
        """Add replayed blocks, up to and including `until_index`."""
        for index, data in blocks:
            if index <= until_index:
                block = entries.decode_block(data)
                self._ledger.add(block.at_ms, entries.decode_events(block.events))
                self._index = index

    def close(self, until_ms: int) -> ledger_pb2.ReportResponse:
        """Build the response. An unbalanced ledger is a bug and fails the report."""
        ledger = self._ledger
        ledger.close(until_ms)
        imbalances = ledger.discrepancies()
        assert not imbalances, f"the ledger does not balance: {imbalances}"
        response = ledger_pb2.ReportResponse(
            from_ms=self._request.from_ms,
            until_ms=until_ms,
            from_index=self._from_index,
            index=self._index,
        )
        _add_lines(response, ledger, with_costs=bool(self._request.rates))
        for kind in ledger.kinds():
            capacity, overdrawn = ledger.capacity[kind], ledger.overdrawn[kind]
            response.totals.add(
                kind=kind,
                capacity_unit_seconds=capacity // SECOND_MS,
                capacity_unit_ms=capacity % SECOND_MS,
                overdrawn_unit_seconds=overdrawn // SECOND_MS,
                overdrawn_unit_ms=overdrawn % SECOND_MS,
                scale=unit_scale(kind),
            )
        return response


def _add_lines(response: ledger_pb2.ReportResponse, ledger: Ledger, *, with_costs: bool) -> None:
    lines = ledger.lines()
    for line in lines:
        response.lines.add(
            group=line.group,
            account=line.account,
            kind=line.kind,
            node_class=line.node_class,
            unit_seconds=line.unit_ms // SECOND_MS,
            unit_ms=line.unit_ms % SECOND_MS,
            scale=unit_scale(line.kind),
        )
    if with_costs:
        for (group, account), micros in ledger.costs().items():
            response.costs.add(group=group, account=account, micros=micros)
        supplied = {(line.kind, line.node_class) for line in lines}
        used = {(line.kind, line.node_class) for line in lines if line.account in (USED, RESERVED)}
        response.warnings.extend(ledger.rates.warnings(supplied, used))
