"""The scenario language: parse commands, and format events and outcomes.

    # One node. The second request waits until the first lease runs out.
    at 0 node n1 cpu=2
    at 0 allocate a cpu=2 lease=1000
    at 200 allocate b cpu=2 wait=5000
    ----
    NodeRegistered ...

A step has `at MS COMMAND` lines, then `----` and the expected output. Lines with the same time form
one log entry. Outcomes start with `=>` and follow their entry's events. Amounts are in whole units
(`memory=1.5` is 1.5 GB), and times in milliseconds. A label names the allocation, request,
reservation or session that its command created; `a+1` is the second member of `a`.

    node ID KIND=N.. [gpus=MODEL,..] [attr.KEY=VALUE..] [static]       provider ID KIND=N..
    allocate LABEL KIND=N.. [agent= type= workflow= priority= lease= duration= wait= count= gang policy= protected
                             models=A|B where=KEY:OPERATOR:V|W reservation=LABEL requeue]
    renew LABEL [extension= token= agent=]     resize LABEL KIND=N.. [token= agent=]
    migrate LABEL [to= grace=]     (its replacement is LABEL~ from then on)
    release LABEL [token= agent=]     cancel LABEL [agent=]
    reserve LABEL KIND=N.. start= duration= [agent= type= workflow= priority= models= where=]     unreserve LABEL
    cordon ID   uncordon ID   drain ID [deadline= moves]   remove ID [force]   lost ID   returned ID
    measure ID valid= KIND=THOUSANDTHS...
    quota NAME KIND=N.. [parent= weight=]     unquota NAME      (weight in thousandths)
    quota_spec NAME KIND=N.. [parent= nominal.KIND= borrow.KIND= lend.KIND= agent.KIND= allocations=
                         agent_allocations= soft refuse_unknown budget.KIND=10h/day,preempt
                         adjust.NAME=waits>5m:limit+20%,for=10m]      (replaces the whole quota)
    limit NAME per_second=N [scope=quota:NAME|agent:ID|each_agent:QUOTA]      call NAME agent= type=
    queue set|start [order=fifo|priority|fair_share|priority_with_fairshare ageing= backfill=greedy|easy|conservative
                     depth= preemption=none|lower_priority reclaim=none|own|fair
                     grace= min_run= per_hour=]    (start: initial settings)
    session LABEL     lead REPLICA gap=MS     tick
    show node ID | quota NAME | waiting | live      (a query, not an entry)

A quota's KIND can be a sum, such as `disk.*`. `call` asks a rate limit to admit one call.
Any command takes `session=LABEL sequence=N` or `key=TEXT`, and `principal=NAME`.
"""

import re
from dataclasses import dataclass, field, fields
from fractions import Fraction
from hashlib import blake2b

from raftalloc.client.model.budgets import parse_budget
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import Command, CommandEnvelope, Constraint, MeasureNode, Origin
from raftalloc.core.model.events import Event
from raftalloc.core.model.quantities import Vector, format_quantity, is_valid_kind, unit_scale
from raftalloc.core.model.quotas.adjustments import TARGET_NAMES, Adjustment, Reason
from raftalloc.core.model.quotas.calendars import PERIOD_NAMES
from raftalloc.core.model.quotas.periods import format_period, format_unit_seconds
from raftalloc.core.model.quotas.quota_spec import (
    NO_COUNT_LIMIT,
    NO_QUOTA_SPEC,
    REFUSE,
    Budget,
    QuotaNode,
    QuotaSpec,
)
from raftalloc.core.model.records import DONE, GRANTED, QUEUED, REJECTED, Outcome
from raftalloc.core.model.rejections import describe
from raftalloc.core.model.resources.sum_kinds import is_sum_kind
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC
from raftalloc.core.model.throttling import throttle
from raftalloc.core.throttle.token_requests import throttled_by
from tests.scenarios.adjustments import format_rule, take_adjustments

_STATUS_NAMES = {GRANTED: "GRANTED", QUEUED: "QUEUED", DONE: "DONE"}
_OPERATORS = {name: number for number, name in commands.OPERATOR_NAMES.items()}
_POLICIES = {name: number for number, name in commands.POLICY_NAMES.items()}
_ORDERS = {name: number for number, name in commands.ORDER_NAMES.items()}
_BACKFILLS = {name: n for n, name in commands.BACKFILL_NAMES.items()} | {
    "leave": commands.UNCHANGED
}
_PREEMPTIONS = {n: i for i, n in commands.PREEMPTION_NAMES.items()} | {"leave": commands.UNCHANGED}
_RESETS = {name: n for n, name in PERIOD_NAMES.items()} | {"none": 0, "leave": commands.UNCHANGED}
_RECLAIMS = {n: i for i, n in commands.RECLAIM_NAMES.items()} | {"leave": commands.UNCHANGED}
_PRIORITIES = {name.lower(): number for number, name in commands.PRIORITY_NAMES.items()}

_HIDDEN_EVENTS = ("WeightsSet", "Sought")
"""Frequent events that would clutter the output. The golden logs pin them."""
_CALL_EVENTS = ("RateDrawn", "CallsBilled", "CallThrottled")
"""The bookkeeping of a rate limit, which `format_call` sums up."""
_HIDDEN_FIELDS = (
    "principal",
    "digest",
    "agent_type",
    "wait_ms",
    "lease_ttl_ms",
    "policy",
    "rejection_field",
    "again",
    "wish",
)
"""Fields that repeat the command or the outcome."""
_DEFAULTS = {
    "priority": commands.MEDIUM,
    "count": 1,
    "weight": commands.WEIGHT_ONE,
    "terms": NO_PLACEMENT_SPEC,
    "allowance": NO_QUOTA_SPEC,
}
"""Values that are omitted from the output."""


@dataclass(slots=True)
class Line:
    """A parsed `at` line. The `take` methods consume it, and any remainder is an error."""

    at_ms: int
    verb: str
    name: str
    words: list[str]
    settings: dict[str, str]
    text: str

    def take(self, key: str, default: str = "") -> str:
        return self.settings.pop(key, default)

    def take_ms(self, key: str) -> int:
        return int(self.take(key, "0"))

    def take_word(self, word: str) -> bool:
        if word in self.words:
            self.words.remove(word)
            return True
        return False

    def take_prefixed(self, prefix: str) -> Vector:
        keys = sorted(key for key in self.settings if key.startswith(prefix))
        kinds = [(key.removeprefix(prefix), self.settings.pop(key)) for key in keys]
        return tuple((kind, amount_of(kind, text)) for kind, text in kinds)

    def take_vector(self) -> Vector:
        kinds = sorted(key for key in self.settings if _is_kind(key))
        return tuple((kind, amount_of(kind, self.settings.pop(kind))) for kind in kinds)


def _is_kind(name: str) -> bool:
    return is_valid_kind(name) or is_sum_kind(name)


def amount_of(kind: str, text: str) -> int:
    """Convert whole units to canonical units exactly."""
    amount = Fraction(text) * unit_scale(kind)
    assert amount.denominator == 1, f"{text} of {kind} is not a whole number of canonical units"
    return int(amount)


def parse_line(text: str) -> Line:
    match = re.fullmatch(r"at (\d+) (\w+) ?(.*)", text)
    assert match, f"not a line of a scenario: {text!r}"
    words, settings = [], {}
    for word in match[3].split():
        key, equals, value = word.partition("=")
        if equals:
            settings[key] = value
        else:
            words.append(word)
    name = words.pop(0) if words else ""
    return Line(int(match[1]), match[2], name, words, settings, text)


@dataclass(slots=True)
class Labels:
    """The IDs and agents behind a scenario's labels, and the fencing tokens so far."""

    ids: dict[str, int] = field(default_factory=dict)
    tokens: dict[int, int] = field(default_factory=dict)
    agents: dict[str, str] = field(default_factory=dict)

    def id_of(self, label: str) -> int:
        """Resolve `a`, `a+1` or a number."""
        name, _, offset = label.partition("+")
        return self.ids.get(name, int(name) if name.isdigit() else 0) + int(offset or 0)

    def agent_of(self, label: str) -> str:
        return self.agents.get(label.partition("+")[0], label)


def parse_command(line: Line, labels: Labels) -> CommandEnvelope:
    key = line.take("key")
    origin = Origin(
        principal=line.take("principal", "local"),
        session=labels.id_of(line.take("session", "0")),
        sequence=line.take_ms("sequence"),
        key=blake2b(key.encode(), digest_size=16).hexdigest() if key else "",
    )
    command = _command(line, labels)
    assert not line.settings, f"not understood: {line.settings} in {line.text!r}"
    assert not line.words, f"not understood: {line.words} in {line.text!r}"
    return CommandEnvelope(command, origin)


def _command(line: Line, labels: Labels) -> Command:
    match line.verb:
        case "node" | "provider":
            return _register(line)
        case "allocate":
            return _allocate(line, labels)
        case "reserve":
            return _reserve(line, labels)
        case "renew":
            allocation_id, token, agent = _holder(line, labels)
            return commands.Renew(allocation_id, token, agent, line.take_ms("extension"))
        case "migrate":
            to, grace_ms = line.take("to"), line.take_ms("grace")
            return commands.Migrate(labels.id_of(line.name), to, grace_ms)
        case "resize":
            return commands.Resize(*_holder(line, labels), line.take_vector())
        case "release":
            return commands.Release(*_holder(line, labels))
        case "cancel":
            agent = line.take("agent", labels.agent_of(line.name))
            return commands.Cancel(labels.id_of(line.name), agent)
        case "unreserve":
            return commands.CancelReservation(labels.id_of(line.name))
        case "quota":
            weight = line.take_ms("weight")
            return commands.SetQuota(line.name, line.take("parent"), line.take_vector(), weight)
        case "quota_spec":
            return commands.ApplyQuotas((_quota_node(line),))
        case "queue":
            return _set_queue(line)
        case "unquota":
            return commands.DeleteQuota(line.name)
        case "limit":
            return _set_rate_limit(line)
        case "call":
            return _acquire_permit(line)
        case "session":
            return commands.OpenSession()
        case "lead":
            return commands.TakeLead(line.name, line.take_ms("gap"))
        case "tick":
            return commands.Tick()
    return _node_command(line)


def _node_command(line: Line) -> Command:
    match line.verb:
        case "cordon":
            return commands.Cordon(line.name)
        case "uncordon":
            return commands.Uncordon(line.name)
        case "drain":
            moves = line.take_word("moves")
            return commands.Drain(line.name, line.take_ms("deadline"), moves)
        case "remove":
            return commands.RemoveNode(line.name, line.take_word("force"))
        case "lost":
            return commands.MarkLost(line.name)
        case "returned":
            return commands.MarkReturned(line.name)
        case "measure":
            valid_ms = line.take_ms("valid")
            shares = sorted((kind, line.take_ms(kind)) for kind in list(line.settings))
            return MeasureNode(line.name, tuple(shares), valid_ms)
    raise AssertionError(f"no such command: {line.text!r}")


def _set_queue(line: Line) -> Command:
    order = line.take("order")
    return commands.SetQueue(
        initial=line.name == "start",
        order=_ORDERS[order] if order else commands.UNCHANGED,
        ageing_ms=int(line.take("ageing", str(commands.UNCHANGED))),
        backfill=_BACKFILLS[line.take("backfill", "leave")],
        depth=int(line.take("depth", str(commands.UNCHANGED))),
        preemption=_PREEMPTIONS[line.take("preemption", "leave")],
        grace_ms=int(line.take("grace", str(commands.UNCHANGED))),
        min_run_ms=int(line.take("min_run", str(commands.UNCHANGED))),
        per_hour=int(line.take("per_hour", str(commands.UNCHANGED))),
        half_life_ms=int(line.take("half_life", str(commands.UNCHANGED))),
        reset=_RESETS[line.take("reset", "leave")],
        past_weight=int(line.take("past_weight", str(commands.UNCHANGED))),
        reclaim=_RECLAIMS[line.take("reclaim", "leave")],
    )


def _set_rate_limit(line: Line) -> Command:
    amount = int(line.take("per_second"))
    spec = throttle.LimitSpec((throttle.Rate("requests", amount, period_ms=1000, burst=amount),))
    return throttle.SetRateLimit(line.name, line.take("scope"), spec)


def _acquire_permit(line: Line) -> Command:
    """Ask for one call. Its permit is named after the agent and the time."""
    agent = line.take("agent")
    caller = throttle.Caller(line.name, agent, line.take("type"), commands.MEDIUM)
    return throttle.AcquirePermit(caller, f"{agent}@{line.at_ms}", (("requests", 1),))


def _quota_node(line: Line) -> QuotaNode:
    nominal, borrowing, lending, per_agent = (
        line.take_prefixed(prefix) for prefix in ("nominal.", "borrow.", "lend.", "agent.")
    )
    spec = QuotaSpec(
        nominal=nominal,
        borrowing=borrowing,
        lending=lending,
        agent_limits=per_agent,
        allocations_max=int(line.take("allocations", str(NO_COUNT_LIMIT))),
        agent_allocations_max=int(line.take("agent_allocations", str(NO_COUNT_LIMIT))),
        soft=line.take_word("soft"),
        refuse_unknown=line.take_word("refuse_unknown"),
        grace_ms=int(line.take("grace", "-1")),
        burst=line.take_ms("burst"),
        burst_ms=line.take_ms("burst_for"),
        burst_priority=_PRIORITIES.get(line.take("burst_priority"), 0),
        budgets=_budgets(line),
        adjustments=take_adjustments(line.settings),
    )
    parent = line.take("parent", "" if line.name == "root" else "root")
    return QuotaNode(line.name, parent, line.take_vector(), allowance=spec)


def _budgets(line: Line) -> tuple[Budget, ...]:
    """Parse settings such as `budget.cpu=10h/day,preempt`."""
    prefix = "budget."
    kinds = [key.removeprefix(prefix) for key in sorted(line.settings) if key.startswith(prefix)]
    parsed = [parse_budget(kind, line.take(prefix + kind), field=kind) for kind in kinds]
    return tuple(
        Budget(each.kind, each.amount_unit_s, each.period, each.length_ms, each.at_zero or REFUSE)
        for each in parsed
    )


def _register(line: Line) -> Command:
    gpus = line.take("gpus")
    devices = tuple(gpus.split(",")) if gpus else ()
    attributes = {
        key.removeprefix("attr."): line.take(key)
        for key in sorted(line.settings)
        if key.startswith("attr.")
    }
    capacity = dict(line.take_vector())
    if devices:
        capacity["gpu"] = 1000 * len(devices)
    return commands.RegisterNode(
        node_id=line.name,
        provider=line.verb == "provider",
        capacity=tuple(sorted(capacity.items())),
        devices=devices,
        attributes=tuple(sorted(attributes.items())),
        static=line.take_word("static"),
    )


def _allocate(line: Line, labels: Labels) -> Command:
    agent = labels.agents[line.name] = line.take("agent", line.name)
    return commands.Allocate(
        agent_id=agent,
        agent_type=line.take("type", re.sub(r"_\d+$", "", agent)),
        workflow_id=line.take("workflow"),
        priority=_PRIORITIES[line.take("priority", "medium")],
        gpu_models=_parts(line.take("models")),
        constraints=_constraints(line),
        count=int(line.take("count", "1")),
        gang=line.take_word("gang"),
        protected=line.take_word("protected"),
        requeue=line.take_word("requeue"),
        duration_ms=line.take_ms("duration"),
        lease_ttl_ms=line.take_ms("lease"),
        wait_ms=line.take_ms("wait"),
        policy=_POLICIES[line.take("policy", "best_fit")],
        reservation_id=labels.id_of(line.take("reservation", "0")),
        demand=line.take_vector(),
    )


def _reserve(line: Line, labels: Labels) -> Command:
    agent = labels.agents[line.name] = line.take("agent", line.name)
    return commands.Reserve(
        agent_id=agent,
        agent_type=line.take("type", re.sub(r"_\d+$", "", agent)),
        workflow_id=line.take("workflow", "w"),
        priority=_PRIORITIES[line.take("priority", "medium")],
        start_ms=line.take_ms("start"),
        duration_ms=line.take_ms("duration"),
        gpu_models=_parts(line.take("models")),
        constraints=_constraints(line),
        demand=line.take_vector(),
    )


def _holder(line: Line, labels: Labels) -> tuple[int, int, str]:
    allocation_id = labels.id_of(line.name)
    token = line.take_ms("token") or labels.tokens.get(allocation_id, 0)
    return allocation_id, token, line.take("agent", labels.agent_of(line.name))


def _constraints(line: Line) -> tuple[Constraint, ...]:
    found = []
    for text in line.take("where").split(","):
        if text:
            key, operator, values = (*text.split(":"), "")[:3]
            found.append(Constraint(key, _OPERATORS[operator], _parts(values)))
    return tuple(found)


def _parts(text: str) -> tuple[str, ...]:
    return tuple(text.split("|")) if text else ()


def format_event(event: Event) -> list[str]:
    """Return a line with an event's informative fields, or none for a hidden event."""
    words = [type(event).__name__]
    if words[0] in _HIDDEN_EVENTS + _CALL_EVENTS:
        return []
    for each in fields(event):
        value = getattr(event, each.name)
        if value and value != _DEFAULTS.get(each.name) and not _is_implied(event, each.name):
            words.append(f"{each.name}={_value(each.name, value)}")
    return [" ".join(words)]


def _is_implied(event: Event, name: str) -> bool:
    if isinstance(event, events.QueueSet):
        return name != "order" and getattr(event, name) == getattr(events.QueueSet(), name)
    match name, event:
        case "suppliers", events.Promised():
            return all(supplier in event.nodes for supplier in event.suppliers)
        case (
            "suppliers",
            events.Resized()
            | events.Granted()
            | events.ReservationMade()
            | events.ReservationMoved(),
        ):
            return all(supplier == event.node_id for supplier in event.suppliers)
        case "request_id", events.Granted():
            return event.request_id == event.allocation_id
    return name in _HIDDEN_FIELDS


def _value(name: str, value: object) -> str:
    match name, value:
        case _, QuotaSpec():
            return _format_spec(value)
        case _, throttle.LimitSpec(rates):
            return ",".join(f"{each.dimension}:{each.amount}/{each.period_ms}ms" for each in rates)
        case "state", int(state):
            return events.NODE_STATE_NAMES[state]
        case "backfill", int(backfill):
            return commands.BACKFILL_NAMES[backfill]
        case "preemption", int(preemption):
            return commands.PREEMPTION_NAMES[preemption]
        case "order", int(order):
            return commands.ORDER_NAMES[order]
        case "priority", int(priority):
            return commands.PRIORITY_NAMES[priority]
        case "target", int(target):
            return TARGET_NAMES[target]
        case "status", int(status):
            return _STATUS_NAMES.get(status, "REJECTED")
        case "weights", tuple(pairs):
            return ",".join(kind for kind, _ in pairs)
        case _, bool():
            return "yes"
        case _, tuple(items):
            return ",".join(_item(item) for item in items)
    return str(value)


def _item(item: object) -> str:
    match item:
        case Adjustment() | Reason():
            return format_rule(item)
        case Budget(kind, amount, period, length_ms):
            return f"{kind}:{format_unit_seconds(kind, amount)}/{format_period(period, length_ms)}"
        case Constraint(key, operator, values):
            return ":".join([key, commands.OPERATOR_NAMES[operator], "|".join(values)])
        case (str(kind), int(amount)) if _is_kind(kind):
            return f"{kind}:{format_quantity(kind, amount)}"
        case (key, value):
            return f"{key}:{value}"
    return str(item)


def _format_spec(spec: QuotaSpec) -> str:
    settings = [
        f"{item.name}:{_value(item.name, getattr(spec, item.name))}"
        for item in fields(spec)
        if getattr(spec, item.name) != item.default
    ]
    return ";".join(settings)


def format_call(outcome: Outcome) -> list[str]:
    """Return a line that says whether a rate limit admitted a call."""
    if outcome.status == REJECTED:
        return format_outcome(outcome)
    if throttled := throttled_by(outcome):
        return [f"=> THROTTLED {throttled.reason}: retry after {throttled.retry_after_ms} ms"]
    return ["=> ADMITTED"]


def format_outcome(outcome: Outcome) -> list[str]:
    """Return a line for an outcome, or none for a plain DONE."""
    words = ["=>", _STATUS_NAMES.get(outcome.status, "REJECTED")]
    if outcome.status == DONE and not outcome.subject and not outcome.replayed:
        return []
    if outcome.subject:
        words.append(str(outcome.subject))
    if outcome.count > 1:
        words.append(f"count={outcome.count}")
    if outcome.token:
        words.append(f"token={outcome.token}")
    if outcome.replayed:
        words.append("(replayed)")
    if outcome.rejection:
        words.append(f"{outcome.rejection.code}: {describe(outcome.rejection)}")
    return [" ".join(words)]
