"""The Analytics service's methods for the price list."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.model.prices import to_price_patch
from raftalloc.core.decide.costs import digest_prices
from raftalloc.core.model.accounting.costs import PricesSet, SetPrices
from raftalloc.core.model.accounting.price_history import all_entries, is_imported, key_of
from raftalloc.server import validation
from raftalloc.server.convert import costs
from raftalloc.server.edits.in_flight import PRICES
from raftalloc.server.edits.prices.context import edit_time_ms, has_usage
from raftalloc.server.edits.prices.imports import summarize_imports
from raftalloc.server.edits.prices.resolve import Resolution, resolve_prices
from raftalloc.server.servicers.price_notes import describe_edit

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.rollups import RollupReads
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

NOTES_SHARE: Final = 0.8
"""The part of its timeout for which an edit waits for the rollups, so that the reply still arrives."""
NOTES_SECONDS_MAX: Final = 30.0


class PricesServicer:
    """See protos/raftalloc/api/v1/analytics.proto."""

    def __init__(
        self, *, engine: Engine, writer: Writer, clock: ClusterClock, rollups: RollupReads
    ) -> None:
        self._engine = engine
        self._writer = writer
        self._clock = clock
        self._rollups = rollups

    async def GetPrices(
        self, request: analytics_pb2.GetPricesRequest, call: Call
    ) -> analytics_pb2.GetPricesResponse:
        """Return the price list."""
        stored = self._engine.state.prices
        shown = (
            self._summarize(stored) if request.summarize_imports else costs.without_names(stored)
        )
        return analytics_pb2.GetPricesResponse(
            prices=costs.prices_to_proto(shown),
            index=self._engine.index,
            digest=digest_prices(stored),
            implied_dates=costs.implied_dates_to_proto(shown),
            now_ms=self._now_ms(),
            has_usage=has_usage(self._engine.state),
        )

    async def SetPrices(
        self, request: analytics_pb2.SetPricesRequest, call: Call
    ) -> analytics_pb2.SetPricesResponse:
        """Put a list in force, and end the prices that it omits."""
        costs.parse_price_list(request.prices)
        patch = to_price_patch(request.prices)
        patch.prune = True
        if request.prices.timezone == self._engine.state.prices.timezone:
            patch.ClearField("timezone")  # A list that was read names a scheduled zone.
        digest = validation.optional_name("digest", request.digest)
        response = await self._edit(request, patch, digest, call)
        return analytics_pb2.SetPricesResponse(
            index=response.index, notes=response.notes, budget_warnings=response.budget_warnings
        )

    async def EditPrices(
        self, request: analytics_pb2.EditPricesRequest, call: Call
    ) -> analytics_pb2.EditPricesResponse:
        """Date a patch, merge it with the price list, and store the result."""
        return await self._edit(request, request.patch, "", call)

    async def _edit(
        self,
        request: analytics_pb2.SetPricesRequest | analytics_pb2.EditPricesRequest,
        patch: analytics_pb2.PricePatch,
        digest: str,
        call: Call,
    ) -> analytics_pb2.EditPricesResponse:
        before = self._engine.state.prices
        now_ms = 0
        result = Resolution(before)

        def resolve() -> SetPrices:
            nonlocal before, now_ms, result
            state = self._engine.state
            before = state.prices
            now_ms = self._now_ms()
            has_layers = state.rules.layered_prices
            result = resolve_prices(
                patch,
                before,
                now_ms,
                has_usage=has_usage(self._engine.state),
                has_layers=has_layers,
            )
            return costs.to_set_prices(result.prices, digest or digest_prices(before))

        watch = self._writer.watch_budgets(call)
        outcome = await self._writer.edit(request, PRICES, resolve, call)
        if outcome.replayed:
            shown = costs.prices_to_proto(self._summarize(self._engine.state.prices))
            return analytics_pb2.EditPricesResponse(prices=shown, index=outcome.index)
        after = replace(result.prices, has_layers=self._engine.state.prices.has_layers)
        response = analytics_pb2.EditPricesResponse(
            prices=costs.prices_to_proto(self._summarize(after)),
            index=outcome.index,
            replaced=costs.prices_to_proto(_find_replaced(before, after)),
            kept_models=result.kept_models,
            needs_call_costs=not result.has_flat_copy,
            day_instants_ms=result.day_instants_ms,
            notes=result.notes,
            budget_warnings=watch.describe(self._engine.state),
        )
        seconds = min(NOTES_SECONDS_MAX, NOTES_SHARE * (call.timeout_seconds or NOTES_SECONDS_MAX))
        rollups = self._rollups if has_usage(self._engine.state) else None
        response.notes.extend(await describe_edit(before, after, now_ms, rollups, seconds))
        return response

    def _now_ms(self) -> int:
        return edit_time_ms(self._engine.state, self._clock.now_ms())

    def _summarize(self, prices: PricesSet) -> PricesSet:
        return costs.with_entries(
            prices, [*prices.prices, *summarize_imports(prices.token_prices, self._now_ms())]
        )


def _find_replaced(before: PricesSet, after: PricesSet) -> PricesSet:
    """Return the operator's own prices that an edit removed from the list."""
    kept = {(key_of(each), each.effective_ms, each.picos) for each in all_entries(after)}
    removed = (
        each
        for each in all_entries(before)
        if not (is_imported(each) or (key_of(each), each.effective_ms, each.picos) in kept)
    )
    return costs.with_entries(before, removed)
