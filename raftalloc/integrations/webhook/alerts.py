"""The alerts, each with its sentence for a chat and its facts for a program."""

from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.quotas.periods import (
    EXHAUSTED,
    budget_unit,
    format_period,
    format_unit_seconds,
)
from raftalloc.values.text import escape_invisible
from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1 import access_pb2

type Detail = Mapping[str, Any]
"""The fields of an event."""

_RISKS: Final = {
    "NODE_LOST": "is lost",
    "DRAINED": "is being drained",
    "MAINTENANCE": "has maintenance in its window",
    "NODE_REMOVED": "was removed",
    "NODE_CHANGED": "no longer matches it",
    "OVERBOOKED": "has too little capacity",
    "AWAITING_CAPACITY": "runs work without an end",
    "AWAITING_QUOTA": "is booked, but work without an end holds its quota",
}


@dataclass(frozen=True, slots=True)
class Alert:
    """One alert. In `text`, names are escaped for a chat. In `facts`, they are unchanged."""

    type: str
    at_ms: int
    text: str
    facts: Mapping[str, object]


@dataclass(frozen=True, slots=True)
class Refusal:
    """A refusal by a quota's budget, with amounts in unit-seconds.

    `requested` is None for a request that was queued instead, and `left` is then the present
    balance. `renews_ms` is 0 if unknown.
    """

    quota: str
    kind: str
    amount: int
    requested: int | None
    left: int
    renews_ms: int


def budget_reached(at_ms: int, detail: Detail) -> Alert:
    quota, kind, spent = detail["quota"], detail["kind"], detail["spent"]
    period = format_period(detail["period"], detail["length_ms"])
    budget = f"{format_unit_seconds(kind, detail['amount'])}/{period}"
    percent = detail["thousandths"] / 10
    share = "all" if detail["thousandths"] == EXHAUSTED else f"{percent:g}%"
    text = (
        f"Quota {_name(quota)} has used {share} of its {_name(kind)} budget: "
        f"{format_unit_seconds(kind, spent)} of {budget} is spent."
    )
    facts = {
        "quota": quota,
        "kind": kind,
        "period": period,
        "percent": percent,
        "amount": _to_display_units(kind, detail["amount"]),
        "spent": _to_display_units(kind, spent),
        "renews_at": iso_time(detail["ends_ms"]),
    }
    return Alert("budget_reached", at_ms, text, facts)


def budget_refused(at_ms: int, refusal: Refusal, period: str | None) -> Alert:
    """Describe a refusal. `period` is None if the budget has been changed or deleted since."""
    kind, requested = refusal.kind, refusal.requested
    budget = format_unit_seconds(kind, refusal.amount) + (f"/{period}" if period else "")
    need = f"It needed {format_unit_seconds(kind, requested)}, and" if requested else "Only"
    action = "made a request wait. Now" if requested is None else f"refused a request. {need}"
    text = (
        f"The {_name(kind)} budget of quota {_name(refusal.quota)} has {action} "
        f"{format_unit_seconds(kind, refusal.left)} of {budget} is left."
    )
    facts = {
        "quota": refusal.quota,
        "kind": kind,
        "period": period,
        "amount": _to_display_units(kind, refusal.amount),
        "requested": None if requested is None else _to_display_units(kind, requested),
        "left": _to_display_units(kind, refusal.left),
        "renews_at": iso_time(refusal.renews_ms) if refusal.renews_ms else None,
    }
    return Alert("budget_refused", at_ms, text, facts)


def provider_blocked(at_ms: int, detail: Detail) -> Alert:
    scope = {part: detail[part] or None for part in ("quota", "agent", "model")}
    named = ", ".join(f"{part} {_name(name)}" for part, name in scope.items() if name)
    text = (
        f"Calls to provider {_name(detail['name'])} are blocked{f' for {named}' if named else ''}, "
        f"because it returned the billing error {_name(detail['error'])}."
    )
    facts = {"provider": detail["name"], "error": detail["error"], **scope}
    return Alert("provider_blocked", at_ms, text, facts)


def node_lost(at_ms: int, node_id: str) -> Alert:
    return Alert("node_lost", at_ms, f"Node {_name(node_id)} is lost.", {"node_id": node_id})


def reservation_at_risk(at_ms: int, detail: Detail) -> Alert:
    risk = _RISKS.get(detail["reason"], "cannot serve it")
    text = (
        f"Reservation {detail['reservation_id']} of agent {_name(detail['agent_id'])} is at risk: "
        f"node {_name(detail['node_id'])} {risk}."
    )
    return Alert("reservation_at_risk", at_ms, text, detail)


def key_expiring(at_ms: int, token: access_pb2.Token) -> Alert:
    expires_at = iso_time(token.expires_ms)
    text = f"Token {token.id} of {_name(token.principal)} expires at {_minute(token.expires_ms)}."
    facts = {"token_id": token.id, "principal": token.principal, "expires_at": expires_at}
    return Alert("key_expiring", at_ms, text, facts)


def events_lost(from_ms: int, until_ms: int, cause: str) -> Alert:
    text = f"Alerts from {_minute(from_ms)} to {_minute(until_ms)} may be missing, because {cause}."
    facts = {"from": iso_time(from_ms), "until": iso_time(until_ms), "cause": cause}
    return Alert("events_lost", until_ms, text, facts)


def _name(name: str) -> str:
    """Keep a name from acting as markup or as a mention.

    Slack needs entities for `&`, `<` and `>`. Mattermost acts on a bare `@channel`, except in code.
    """
    escaped = escape(escape_invisible(name), quote=False).replace("`", "'")
    return f"`{escaped}`"


def _to_display_units(kind: str, unit_seconds: int) -> float:
    unit_size, _ = budget_unit(kind)
    return unit_seconds / unit_size


def _minute(at_ms: int) -> str:
    day, _, time = iso_time(at_ms).partition("T")
    return f"{day} {time[:5]} UTC"
