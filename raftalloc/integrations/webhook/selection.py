"""Choose the events and tokens that deserve an alert, and report each of them once."""

import json
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2, quotas_pb2
from raftalloc.core.model.events import AWAITING_NODE
from raftalloc.core.model.quotas.billing_calendar import Zone
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.quotas.periods import ROLLING, format_period
from raftalloc.core.model.rejections import BUDGET_EXCEEDED, QUOTA_BUDGET_FIELDS
from raftalloc.core.model.rejections.codes import RENEWS_AT
from raftalloc.core.model.scheduling.blockers import BUDGET, Blocker
from raftalloc.integrations.webhook import alerts
from raftalloc.integrations.webhook.alerts import Alert, Detail, Refusal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import access_pb2, events_pb2
    from raftalloc.client.client import Client
    from raftalloc.integrations.webhook.state import State

EVENT_TYPES: Final = (
    "BudgetReached",
    "Refused",
    "Queued",
    "ProviderBlocked",
    "ProviderResumed",
    "CircuitRemoved",
    "NodeStateChanged",
    "NodeContactChanged",
    "NodeRemoved",
    "ReservationAtRisk",
    "ReservationMoved",
    "ReservationEnded",
    "TokenIssued",
)
TOKEN_NOTICE_MS: Final = 7 * DAY_MS


class Selector:
    """Selects the alerts of one step, and notes them in `state`."""

    def __init__(self, client: Client, state: State) -> None:
        self._client = client
        self._state = state
        self._quotas: dict[str, quotas_pb2.QuotaUsage] | None = None

    async def select(self, event: events_pb2.Event) -> Alert | None:
        detail, at_ms = json.loads(event.detail_json), event.at_ms
        match event.type, detail:
            case "BudgetReached", {"workflow": ""}:
                return alerts.budget_reached(at_ms, detail)
            case "Refused", _ if await self._is_refused_by_quota_budget(detail):
                return await self._select_refusal(at_ms, _to_refusal(detail))
            case "Queued", {"blocker": blocker} if blocker.startswith(f"{BUDGET}:"):
                return await self._select_wait(at_ms, Blocker.decode(blocker))
            case "ProviderBlocked", _ if self._begin(_circuit(detail)):
                return alerts.provider_blocked(at_ms, detail)
            case "ProviderResumed" | "CircuitRemoved", _:
                self._end(_circuit(detail))
            case "NodeStateChanged" | "NodeContactChanged" | "NodeRemoved", _:
                return self._select_node(event, detail)
            case "ReservationAtRisk", {"reason": reason} if reason != AWAITING_NODE:
                if self._begin(f"reservation {detail['reservation_id']}", reason):
                    return alerts.reservation_at_risk(at_ms, detail)
            case "ReservationMoved" | "ReservationEnded", _:
                self._end(f"reservation {detail['reservation_id']}")
            case "TokenIssued", _ if detail["expires_ms"] - at_ms <= TOKEN_NOTICE_MS:
                self._state.quiet_tokens.append(detail["token_id"])
        return None

    def select_tokens(self, tokens: Sequence[access_pb2.Token], now_ms: int) -> list[Alert]:
        """Report the tokens that have entered their last week. Their events must have been read."""
        quiet = set(self._state.quiet_tokens)
        expiring = [token for token in tokens if token.expires_ms - now_ms <= TOKEN_NOTICE_MS]
        news = [token for token in expiring if token.id not in quiet]
        quiet.update(token.id for token in news)
        # A token that was issued after the listing has a higher ID than any in it.
        listed = {token.id for token in tokens}
        newest = max(listed, default=0)
        self._state.quiet_tokens = sorted(each for each in quiet if each in listed or each > newest)
        return [alerts.key_expiring(now_ms, token) for token in news]

    def forget_ended_periods(self) -> None:
        state = self._state
        now_ms = state.cursor.at_ms
        state.refusals = {key: end_ms for key, end_ms in state.refusals.items() if end_ms > now_ms}

    async def _is_refused_by_quota_budget(self, detail: Detail) -> bool:
        if detail["code"] != BUDGET_EXCEEDED:
            return False
        if detail["field"] == "resources":  # A standing reservation, also under a workflow budget.
            return await self._find_budget(_to_refusal(detail)) is not None
        return detail["field"] in QUOTA_BUDGET_FIELDS

    async def _select_refusal(self, at_ms: int, refusal: Refusal) -> Alert | None:
        key = json.dumps([refusal.quota, refusal.kind, refusal.amount])
        if at_ms < self._state.refusals.get(key, 0):
            return None
        use = await self._find_budget(refusal)
        if use is None:
            self._state.refusals[key] = refusal.renews_ms or at_ms + DAY_MS
            return alerts.budget_refused(at_ms, refusal, None)
        budget = use.budget
        if budget.period == ROLLING:  # It renews in small steps, so the whole window is its period.
            self._state.refusals[key] = at_ms + budget.length_ms
        else:
            self._state.refusals[key] = refusal.renews_ms or _period_end_ms(use, at_ms)
        return alerts.budget_refused(at_ms, refusal, format_period(budget.period, budget.length_ms))

    async def _select_wait(self, at_ms: int, blocker: Blocker) -> Alert | None:
        """Treat a wait for a budget as a refusal. Its event has only the quota and the kind."""
        quota, kind = await self._find_quota(blocker.name), blocker.kind
        if quota.delegations or any(each.kind == kind for each in quota.allowance.workflow_budgets):
            return None  # The request may be waiting for one of those.
        uses = [use for use in quota.budgets if use.budget.kind == kind]
        if not uses:
            return None
        use = min(uses, key=lambda each: each.available_unit_s)
        amount, left = use.budget.amount_unit_s, use.available_unit_s
        return await self._select_refusal(at_ms, Refusal(blocker.name, kind, amount, None, left, 0))

    async def _find_quota(self, name: str) -> quotas_pb2.QuotaUsage:
        if self._quotas is None:
            listed = await self._client.quotas.list_quotas(quotas_pb2.ListQuotasRequest())
            self._quotas = {quota.agent_type: quota for quota in listed.quotas}
        return self._quotas.get(name, quotas_pb2.QuotaUsage())

    async def _find_budget(self, refusal: Refusal) -> quotas_pb2.BudgetUsage | None:
        for use in (await self._find_quota(refusal.quota)).budgets:
            if (use.budget.kind, use.budget.amount_unit_s) == (refusal.kind, refusal.amount):
                return use
        return None

    def _select_node(self, event: events_pb2.Event, detail: Detail) -> Alert | None:
        """Report a loss once, although maintenance on a lost node records it again."""
        subject = f"node {detail['node_id']}"
        match detail:
            case {"state": fleet_pb2.Node.STATE_LOST} | {"lost": True}:
                if self._begin(subject):
                    return alerts.node_lost(event.at_ms, detail["node_id"])
            case {"state": state} if state != fleet_pb2.Node.STATE_READY:
                pass
            case _:
                self._end(subject)
        return None

    def _begin(self, subject: str, cause: str = "") -> bool:
        """Note a condition, and return whether it is new."""
        causes = self._state.ongoing.setdefault(subject, [])
        if cause in causes:
            return False
        causes.append(cause)
        return True

    def _end(self, subject: str) -> None:
        self._state.ongoing.pop(subject, None)


def _to_refusal(detail: Detail) -> Refusal:
    numbers = dict(detail["numbers"])
    kind = next(name.partition(".")[2] for name in numbers if name.startswith("budget_time."))
    return Refusal(
        quota=detail["subject"],
        kind=kind,
        amount=numbers[f"budget_time.{kind}"],
        requested=numbers[f"asked_time.{kind}"],
        left=numbers[f"left_time.{kind}"],
        renews_ms=numbers.get(RENEWS_AT, 0),
    )


def _period_end_ms(use: quotas_pb2.BudgetUsage, at_ms: int) -> int:
    """Return the end of the calendar period at `at_ms`, which may precede the listed period."""
    period = use.budget.period
    offset_ms = Zone().nearest_boundary_ms(period, use.ends_ms) - use.ends_ms
    return Zone(offsets_ms=(offset_ms,)).end_ms(period, at_ms)


def _circuit(detail: Detail) -> str:
    return "provider " + json.dumps([detail[part] for part in ("name", "quota", "agent", "model")])
