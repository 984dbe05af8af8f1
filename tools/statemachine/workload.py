"""Generate log entries that mix every command on a small, crowded fleet.

Each seed has its own time scale and its own mix of commands and options (see `swarm`). Commands stay
within what the API accepts.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import get_args

from raftalloc.core.decide.costs import digest_prices
from raftalloc.core.decide.reservations import templates
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands as c
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import NO_READING, MeterReading
from raftalloc.core.model.cluster import access, audit
from raftalloc.core.model.cluster.operations import ConfirmTime, RecordBackup
from raftalloc.core.model.cluster.recovery import PauseScheduling, ResumeScheduling
from raftalloc.core.model.events import ReservationDefined
from raftalloc.core.model.fleet import node_assignments, node_layers, pools
from raftalloc.core.model.fleet.cards import UNLISTED, CardFill, CardProcess, ReportCards
from raftalloc.core.model.quantities import NODE, Vector, kind_scope
from raftalloc.core.model.quotas import adjustments, periods
from raftalloc.core.model.quotas.billing_calendar import SetCalendar
from raftalloc.core.model.quotas.quota_spec import (
    ANY_VERSION,
    GRACE_UNSET,
    PREEMPT,
    PREEMPT_OPEN_ENDED,
    REFUSE,
    Budget,
    EarlierSpending,
    QuotaNode,
    QuotaSpec,
)
from raftalloc.core.model.rules import RULES_3, RULES_4, RULES_5, RULES_6, RULES_8, RULES_12
from raftalloc.core.model.scheduling import placement_spec as placement
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from raftalloc.core.model.throttling import throttle
from raftalloc.core.quota.collection import UNUSED_MS
from raftalloc.core.scheduler.capacity_waits.replacements import load_saved_request
from raftalloc.core.state.reservations.definitions import find_definition
from raftalloc.core.state.root import State
from raftalloc.server.past_spending import list_incomplete
from tools.simulation.rng import RandomSource
from tools.statemachine.swarm import DENSE, MIXED, SPARSE, Swarm
from tools.support.released_rules import drop_newer_fields, required_rules

START_MS = 20_000 * 86_400_000 - 600_000
"""Ten minutes before midnight, when daily budgets renew."""
NODES, PROVIDER, POOLS = ("n1", "n2", "n3"), "api", ("fixed", "elastic")
PROVIDERS = (PROVIDER, "api2")
CUSTOM_KINDS = ("slot", "licence")
"""The first is offered by nodes, and the second by providers."""
TYPES, QUOTAS = ("a", "b", "c"), ("a", "b", "c", "team")
WORKFLOWS, PRINCIPALS = ("w", "x"), ("ann", "bob")
SCOPES = ("", "", "quota:team", "agent:a_1")
EACH_AGENT_SCOPES = ("each_agent:root", "each_agent:team", "each_agent:a")
UNCONFIGURED_TYPES = ("job1", "job2", "job3")
TENANTS = ("team", "a", "b")
ESSENTIAL_COMMANDS = (c.Allocate, c.RegisterNode, c.Uncordon, c.SwitchRules)
"""No seed omits these, or it would soon have no work, no fleet or no change of rules."""
FAVOURED_WEIGHT_MAX = 60
REQUEST_OPTIONS = (
    "alternatives", "arrays", "await_release", "exclusive", "gpus", "leases", "policies", "rates",
    "roles", "subpriorities", "topology", "unplaced",
)  # fmt: skip
"""Options that shape a request. Most other options restrict or disturb requests."""
NODE_SUBTYPES = ("network", "network.local_area", "network.wan")
PROVIDER_SUBTYPES = ("db_connections.orders", "db_connections.users")
PENDING_MAX = 6
"""Few requests join a queue of this length, because a longer one is slower and finds little more."""


class Workload:
    """The entries for one seed. Apply each to `state` before taking the next."""

    def __init__(self, seed: int, state: State, first_rules: int, last_rules: int) -> None:
        if missing := [each.__name__ for each in get_args(c.Command) if each not in GENERATORS]:
            raise LookupError(f"add a generator to {__name__}.GENERATORS for {', '.join(missing)}")
        self.state, self.now_ms = state, START_MS
        self.first_rules, self.last_rules = first_rules, last_rules
        self.rng = RandomSource(seed, "state machine")
        self._unit_ms = self.pick(1, 1_000, 1_000, 10_000, 10_000, 200_000)
        self.has_pauses = self.rng.happens(1 / 7)
        self.has_tenants = self.rng.happens(1 / 3)
        self._favours_models = RandomSource(seed, "gpu models").happens(1 / 4)
        self._favours_sizes = RandomSource(seed, "gpu memory").happens(1 / 4)
        self._favours_sums = RandomSource(seed, "sum limits").happens(1 / 3)
        self._favours_crowds = RandomSource(seed, "crowded windows").happens(1 / 4)
        self._favours_limiters = RandomSource(seed, "limiters").happens(1 / 2)
        self._commands = Swarm(seed, "commands", (SPARSE, MIXED, MIXED))
        self._request_options = Swarm(seed, "request options", (MIXED, DENSE))
        self._other_options = Swarm(seed, "other options", (SPARSE, SPARSE, MIXED, MIXED, DENSE))
        self._recent: deque[c.CommandEnvelope] = deque(maxlen=8)
        self._generators = [generate for _, generate in GENERATORS.values()]
        self._weights = [self._weight(command_type) for command_type in GENERATORS]

    def _weight(self, command_type: type[c.Command]) -> int:
        usual_weight, _ = GENERATORS[command_type]
        if command_type in ESSENTIAL_COMMANDS:
            return usual_weight
        return min(usual_weight * self._commands.factor(command_type.__name__), FAVOURED_WEIGHT_MAX)

    def entries(self) -> Iterator[c.Entry]:
        """Yield entries without end."""
        yield self._entry([c.SwitchRules(self.first_rules)])
        nodes, quotas = (
            map(self.register, (*NODES, *PROVIDERS)),
            map(self.apply_quotas, QUOTAS[::-1]),
        )
        yield self._entry([*nodes, *quotas, self.set_queue(), self.set_rate_limit()])
        if self.is_billing():
            yield self._entry([self.set_prices()])
        if self.has_tenants:
            yield self._entry(access.Bind("tenant", "agent", each, "", c.HIGH) for each in TENANTS)
        if self._has_sums():  # The fast path is most likely while nothing waits.
            yield from self._press_sums()
        while True:
            if self.rng.random() < 0.02:
                yield from self._idle()
            self.now_ms += self.pick(0, 0, 1, 1, self._unit_ms, self.period() // 4)
            is_paused = self.has_pauses and self.state.recovery.paused_index
            if self.state.rules.collected_quotas and self.uses("idle_weeks", 0.01):
                self.now_ms += UNUSED_MS  # Long enough for implicit quotas to be collected.
            if self.has_pauses and self.rng.random() < (0.2 if is_paused else 0.1):
                yield self._entry([ResumeScheduling() if is_paused else PauseScheduling()])
            elif self.state.rules_version > 2 and self.uses("gaps", 0.03):
                yield self._entry([self._gap()])
            elif self.state.rules.observed_pace and self.uses("call_bursts", 0.02):
                yield from self._call_burst()
            elif self._favours_limiters and self.state.rules.held_rates and self.rng.happens(0.06):
                yield from self.pick(self._calls_of_holder, self._slow_probes)()
            elif self.state.rules.named_card_returns and self.uses("card_cordons", 0.04):
                yield from self._cordon_cards()
            elif self.state.rules.withheld_cards and self.uses("withheld_cards", 0.04):
                yield from self._take_cards_away()
            elif self._has_sums() and self.rng.happens(0.1):
                yield from self._press_sums()
            elif self._has_crowds() and self.rng.happens(0.1):
                yield from self._crowd_window()
            elif self.uses("batches", 0.04):
                yield self._entry(self._batch())
            else:
                chosen = self.rng.choices(
                    self._generators, self._weights, k=self.pick(1, 1, 2, 4, 8, 12)
                )
                yield self._entry([generate(self) for generate in chosen])

    def _idle(self) -> Iterator[c.Entry]:
        """Tick exactly when timers are due, as the leader of an idle cluster does."""
        for _ in range(self.pick(2, 4, 8, 20)):
            self.now_ms = max(self.now_ms, min(next_due_ms(self.state), self.now_ms + 600_000))
            yield c.Entry(self.now_ms, "r1", (c.CommandEnvelope(c.Tick()),))

    def _press_sums(self) -> Iterator[c.Entry]:
        """Try to pass a limit on a sum by a batch, and then by a resize."""
        owner = self.owner()
        demands = [((self.pick(*NODE_SUBTYPES), 750),) for _ in range(12)]
        yield self._entry(c.Allocate(*owner, each, duration_ms=self.period()) for each in demands)
        grown = tuple((kind, 1_500) for kind in NODE_SUBTYPES)
        yield self._entry([c.Resize(*self.allocation(), grown)])

    def _has_crowds(self) -> bool:
        return self._favours_crowds and self.state.rules.lowest_priority_ends

    def _crowd_window(self) -> Iterator[c.Entry]:
        """Fill the fleet in front of a distant reservation, lowest priority first, and reach its notice."""
        demand = self.demand()
        start_ms = self.now_ms + self.state.queue.settings.grace_ms + 600_001
        booking = c.Reserve(*self.owner(), demand, start_ms, self.period())
        lower = c.Allocate(*self.owner()[:3], c.LOW, demand, duration_ms=10**8)
        higher = c.Allocate(*self.owner()[:3], c.HIGH, demand)
        yield self._entry([c.SetQueue(preemption=c.LOWER_PRIORITY), booking, *[lower] * 6, higher])
        self.now_ms = self.state.grace_start_ms(booking.start_ms)

    def _gap(self) -> c.TakeLead:
        """Move the time by an outage, a step or a restore."""
        gap_ms = self.pick(2_000, self.period(), 90_000, 4_000_000)
        self.now_ms += gap_ms
        return self.pick(
            c.TakeLead("r1", gap_ms),
            c.TakeLead("r1", gap_ms, step=True),
            c.TakeLead("r1", gap_ms, restart=True),
            c.TakeLead("system:restore", gap_ms),
        )

    def _batch(self) -> list[c.Command]:
        """Return enough simple commands for the fast path."""
        grants = [
            c.Allocate(
                *self.owner(), (("cpu", 250), *self._subtypes(250)), duration_ms=self.period()
            )
            for _ in range(8)
        ]
        return [*grants, *(c.Release(*self.allocation()) for _ in range(4))]

    def _entry(self, commands: Iterable[c.Command]) -> c.Entry:
        version = self.state.rules_version
        supported = (
            drop_newer_fields(each, version)[0]
            if isinstance(each, c.SetQueue | pools.SetPool)
            else each
            for each in commands
        )
        envelopes = [
            c.CommandEnvelope(each, self._origin())
            for each in supported
            if required_rules(each) <= version
            or (
                isinstance(each, c.Terminate)
                and self.has_pauses
                and self.state.recovery.paused_index
            )
        ]
        self._recent.extend(each for each in envelopes if each.origin.key or each.origin.session)
        if self._recent and self.uses("retries", 0.05):
            envelopes.append(self.pick(*self._recent))
        return c.Entry(self.now_ms, "r1", tuple(envelopes) or (c.CommandEnvelope(c.Tick()),))

    def _origin(self) -> c.Origin:
        if self.state.index < 2 or not self.uses("origins", 0.03):
            return c.Origin("tenant") if self.has_tenants else c.Origin()
        return self.pick(
            c.Origin(self.pick(*PRINCIPALS)),
            c.Origin(key=f"{self.rng.randrange(20):032x}"),
            self._session_origin(),
        )

    def _session_origin(self) -> c.Origin:
        sequence = self.state.index
        acknowledged = 0
        if self.state.rules.acknowledged_outcomes:
            acknowledged = self.pick(0, sequence // 2, sequence - 1)
        session = self.any_id(self.state.sessions.sessions)
        return c.Origin(session=session, sequence=sequence, acknowledged=acknowledged)

    # Values

    def pick[T](self, *values: T) -> T:
        return self.rng.choice(values)

    def uses(self, option: str, chance: float) -> bool:
        """Return whether to use an option, which this seed may never use or may favour."""
        swarm = self._request_options if option in REQUEST_OPTIONS else self._other_options
        return self.rng.happens(swarm.chance(option, chance))

    def period(self) -> int:
        return self.pick(0, 1, 2, 5, 5, 20, 60) * self._unit_ms or 1

    def period_or_zero(self) -> int:
        return self.pick(0, self.period())

    def any_id(self, ids: Iterable[int]) -> int:
        return self.rng.choice(sorted(ids) or [1])

    def node_id(self) -> str:
        return self.pick(*NODES, *PROVIDERS, *sorted(self.state.pools.managed))

    def ordered_node_id(self) -> str:
        return self.rng.choice(sorted(self.state.pools.managed) or NODES)

    def _reservation_name(self) -> str:
        return self.pick("", "nightly") if self.state.rules_version >= 3 else ""

    def reservation_id(self) -> int:
        return self.any_id([*self.state.reservations.by_id, *self.state.templates.by_id])

    def cores(self, *choices: int) -> Vector:
        return (("cpu", 1_000 * self.pick(*choices)),)

    def demand(self) -> Vector:
        rate = (("api_quota", self.pick(1_000, 4_000)),) * self.uses("rates", 0.15)
        gpu = (("gpu", self.pick(500, 1_000, 2_000)),) * self._uses_gpus()
        if rate and self.uses("rates alone", 0.4):
            return rate
        return tuple(
            sorted(
                rate
                + self.cores(1, 1, 2, 2, 3, 4)
                + gpu
                + self.custom(0.15)
                + self.cache(0.15)
                + self._subtypes(1_000, 2_000)
            )
        )

    def _has_sums(self) -> bool:
        return self._favours_sums and self.last_rules >= RULES_8

    def _subtypes(self, *amounts: int) -> Vector:
        """Return amounts of up to three kinds that count against sums, in the seeds that limit those."""
        if not self._has_sums():
            return ()
        kinds = self.rng.sample((*NODE_SUBTYPES, *PROVIDER_SUBTYPES), self.pick(0, 1, 1, 2, 3))
        return tuple((kind, self.pick(*amounts)) for kind in sorted(kinds))

    def _offered(self, subtypes: tuple[str, ...]) -> Vector:
        return tuple((kind, 8_000) for kind in subtypes if self._has_sums())

    def _sum_limits(self, chance: float) -> Vector:
        if not (self._has_sums() and self.state.rules.subtype_limits and self.rng.happens(chance)):
            return ()
        kind = self.pick("network.*", "db_connections.*")
        if self.state.rules.kinds_cover_subtypes and self.rng.happens(0.5):
            kind = kind.removesuffix(".*")
        return ((kind, self.pick(2_000, 3_000, 5_000)),)

    def _has_model_quotas(self) -> bool:
        return self._favours_models and self.state.rules_version >= RULES_4

    def _has_sizes(self) -> bool:
        return self._favours_sizes and self.state.rules_version >= RULES_6

    def _card_sizes(self) -> tuple[tuple[str, str], ...]:
        return (("gpu.memory_gb", self.pick("8", "16", "8,16", "40,15.5", "16,40", "unknown")),)

    def _uses_gpus(self) -> bool:
        is_favoured = self._has_model_quotas() or self._has_sizes()
        return self.uses("gpus", 0.1) or (is_favoured and self.rng.happens(0.7))

    def _model_amounts(self, chance: float) -> Vector:
        """Return an amount of a GPU model now and then, in the seeds that have such quotas."""
        if not (self._has_model_quotas() and self.rng.happens(chance)):
            return ()
        return ((self.pick("gpu:a", "gpu:a", "gpu:b"), self.pick(0, 1_000, 1_500, 2_000, 3_000)),)

    def custom(self, chance: float, *kinds: str) -> Vector:
        """Return an amount of a custom kind now and then, once the rules allow it."""
        if self.state.rules_version < RULES_4 or not self.uses("custom kinds", chance):
            return ()
        return ((self.pick(*(kinds or CUSTOM_KINDS)), self.pick(1_000, 2_000)),)

    def cache(self, chance: float) -> Vector:
        """Return an amount of a subtype of cache now and then, which nodes or providers may offer."""
        if not (self.state.rules.shared_caches and self.uses("shared caches", chance)):
            return ()
        return (("cache.redis", self.pick(1_000, 2_000)),)

    def owner(self) -> tuple[str, str, str, int]:
        """Return an agent, its type, a workflow and a priority."""
        name = self.pick(*TYPES)
        if self.state.rules.collected_quotas and self.uses("implicit_quotas", 0.08):
            name = self.pick(*UNCONFIGURED_TYPES)
        return f"{name}_{self.pick(1, 2)}", name, self.pick(*WORKFLOWS), self.pick(*c.PRIORITIES)

    def allocation(self) -> tuple[int, int, str]:
        """Return the ID, fencing token and agent of an allocation."""
        table = self.state.allocations
        row = table.row(self.any_id(table.rows))
        if row < 0:
            return 1, 1, "a_1"
        return (
            table.get(row, "id"),
            table.get(row, "token"),
            self.state.strings.text(table.get(row, "agent")),
        )

    def _constraints(self) -> tuple[c.Constraint, ...]:
        if self._has_sizes() and self.state.rules.constrained_cards and self.rng.happens(0.2):
            operator = self.pick(c.IN, c.NOT_IN, c.GE, c.LT)
            return (c.Constraint("gpu.memory_gb", operator, ("16",)),)
        return (c.Constraint("zone", self.pick(c.IN, c.NOT_IN, c.GT), ("1",)),) * self.uses(
            "constraints", 0.08
        )

    def _pool(self) -> str:
        return self.pick(*POOLS) if self.uses("pools", 0.06) else ""

    def _budget_token(self) -> str:
        return self.pick("", *sorted(self.state.delegations.by_token))

    # Requests

    def _uses_mixed_draws(self) -> bool:
        return self.state.rules.ordinary_draws and self.uses("mixed draws", 0.2)

    def allocate(self) -> c.Allocate:
        count = self.pick(2, 3) if self.uses("arrays", 0.15) else 1
        gang = count > 1 and not self.uses("independent members", 0.4)
        waits = self.rng.random() < (0.8 if self.state.pending_count() < PENDING_MAX else 0.05)
        demand, duration_ms, terms = self.demand(), self.period_or_zero(), self._terms(gang=gang)
        reservation_id = self.reservation_id() if self.uses("draws", 0.06) else 0
        name = self._reservation_name() if reservation_id else ""
        if self._uses_mixed_draws() and (booked := sorted(self.state.reservations.by_id)):
            booking = self.state.reservations.by_id[self.pick(*booked)].event
            demand = tuple(sorted(dict(demand + booking.demand[-1:]).items()))
            reservation_id, name = self.pick(0, booking.reservation_id), ""
        if duration_ms and not reservation_id and self.uses("delegations", 0.2):
            terms = replace(terms, budget=self._budget_token())
        if self.state.rules_version >= RULES_3:
            terms = self._with_external_terms(terms, is_draw=reservation_id > 0)
        if (
            self.state.rules.provider_choice
            and "api_quota" in dict(demand)
            and self.uses("providers", 0.4)
        ):
            terms = replace(terms, providers=(self.pick(*PROVIDERS),))
        protected = self.uses("protection", 0.08)
        may_requeue = waits and not (protected or reservation_id or terms.await_release)
        lease_ttl_ms = max(100, self.period()) * self.uses("leases", 0.15)
        if gang and self.state.rules_version > 2 and not reservation_id and self.uses("roles", 0.4):
            terms, may_requeue = self._with_roles(terms, count), False
        if self._has_sizes() and "gpu" in dict(demand) and self.rng.happens(0.7):
            demand = tuple((dict(demand) | {"gpu": 1_000}).items())
            terms = replace(terms, gpu_memory_mib=self.pick(3_000, 8_192, 10_240, 30_000))
        return c.Allocate(
            *self.owner(),
            demand,
            gpu_models=self.pick((), ("A",)) if "gpu" in dict(demand) else (),
            constraints=self._constraints(),
            count=count,
            gang=gang,
            duration_ms=duration_ms,
            lease_ttl_ms=lease_ttl_ms,
            wait_ms=self.period() * self.pick(1, 10, 1_000) * waits,
            policy=self.pick(*c.POLICIES) if self.uses("policies", 0.1) else c.BEST_FIT,
            reservation_id=0 if name else reservation_id,
            reservation=name,
            protected=protected,
            terms=terms,
            requeue=may_requeue and self.pick(True, False),
            renews_wait=bool(lease_ttl_ms) and self.pick(True, False),
        )

    def _with_roles(self, terms: placement.PlacementSpec, count: int) -> placement.PlacementSpec:
        roles = tuple(
            placement.GangRole(size, self.demand(), constraints=self._constraints())
            for size in self.pick((1,), (count - 1,), (1,) * (count - 1))
        )
        return replace(
            terms, roles=roles, spread=(), affinity=(), alternatives=(), gang_min=0, gang_layout=0
        )

    def _terms(self, *, gang: bool) -> placement.PlacementSpec:
        key, label = self.pick("", "zone"), self.pick(("workflow", "w"), ("app", "db"))
        return placement.PlacementSpec(
            pool=self._pool(),
            tolerations=(placement.Toleration(),) * self.uses("taints", 0.1),
            labels=(("app", "db"),) * self.uses("topology", 0.05),
            spread=(placement.Spread(key, label),) * self.uses("topology", 0.03),
            affinity=(placement.Affinity(key, label, self.pick(True, False)),)
            * self.uses("topology", 0.03),
            alternatives=(placement.Alternative(self.demand()),)
            if self.uses("alternatives", 0.06)
            else (),
            gang_min=self.pick(0, 0, 1, 2) * gang,
            gang_layout=self.pick(0, 0, *placement.GANG_LAYOUT_NAMES) * gang,
            exclusive=self.uses("exclusive", 0.02),
            await_release=self.uses("await_release", 0.03),
            non_preempting=self.uses("non_preempting", 0.03),
            non_migratable=self.uses("non_migratable", 0.03),
        )

    def _with_external_terms(
        self, terms: placement.PlacementSpec, *, is_draw: bool
    ) -> placement.PlacementSpec:
        if self.uses("subpriorities", 0.25):
            terms = replace(terms, has_subpriority=True, subpriority=self.pick(-1, 0, 1, 2))
        if not is_draw and self.uses("unplaced", 0.08):
            # Drop the terms that need nodes. Otherwise they would make this option rare.
            return replace(
                terms, unplaced=True, spread=(), affinity=(), alternatives=(), gang_layout=0
            )
        return terms

    def rebind(self) -> node_assignments.Rebind:
        demand = tuple(each for each in self.demand() if self.state.kinds.scope(each[0]) == NODE)
        node_id, running = self.pick(node_assignments.UNPLACED, *NODES), (self.allocation()[0],)
        return node_assignments.Rebind(
            *self.allocation(), node_id, self.pick((), (), demand), running
        )

    def replace_victims(self) -> node_assignments.ReplaceVictims:
        table, tried = self.state.allocations, [self.allocation() for _ in range(8)]
        victims = {each for preemptor in table.victims for each in table.victim_ids(preemptor)}
        return node_assignments.ReplaceVictims(*max(tried, key=lambda each: each[0] in victims))

    def cancel(self) -> c.Cancel:
        request_id = self.any_id(self.state.queue.requests)
        pending = self.state.queue.requests.get(request_id)
        return c.Cancel(request_id, pending.queued.agent_id if pending else "a_1")

    def renew_wait(self) -> c.RenewWait:
        owners = {
            each.queued.request_id: each.queued.agent_id for each in self.state.queue.leased()
        }
        request_id = self.any_id(owners)
        return c.RenewWait(request_id, owners.get(request_id, "a_1"))

    def drain(self) -> c.Drain:
        at_ms = self.pick(0, self.now_ms + self.period_or_zero())
        drain = c.Drain(self.node_id(), at_ms, self.pick(True, False))
        if self.state.rules.bookings_change_in_place and self.pick(True, False):
            start_ms = at_ms and at_ms + self.pick(0, 0, 900_000)
            return replace(drain, deadline_ms=0, start_ms=start_ms, duration_ms=self.period())
        return drain

    def _resize_reservation(self, defined: ReservationDefined) -> c.Reserve:
        """Define a reservation again, with another size or end."""
        same = templates.to_command(defined)
        resized = replace(
            same,
            demand=self.pick(same.demand, same.demand and self.demand()),
            nodes=self.pick(same.nodes, 1, 2) if "cpu" in dict(same.demand) else same.nodes,
            duration_ms=self.pick(same.duration_ms, self.period(), 2 * same.duration_ms),
        )
        if resized.demand and all(kind_scope(kind) != NODE for kind, _ in resized.demand):
            resized = replace(resized, nodes=1)  # The API refuses several nodes without a resource.
        # A standing reservation has no start, and the API refuses a duration without one.
        return resized if same.duration_ms else replace(resized, duration_ms=0)

    def _change_by_id(self) -> c.Reserve | None:
        """Sometimes resize or move a single window by its ID."""
        ids = [*self.state.reservations.by_id, *self.state.templates.by_id]
        if not (ids and self.uses("changes by ID", 0.4)):
            return None
        changed_id = self.rng.choice(ids)
        defined = find_definition(self.state, changed_id)
        if defined is None or defined.cron or defined.trigger:
            return None
        change = replace(self._resize_reservation(defined), changed_id=changed_id)
        if change.duration_ms and not change.earliest and self.pick(True, False):
            return replace(change, start_ms=self.now_ms + self.period())
        return change

    def reserve(self) -> c.Reserve:
        definitions = (each.event for each in self.state.templates.by_id.values())
        named = [each for each in definitions if each.name and not (each.cron or each.trigger)]
        if named and self.state.rules.bookings_change_in_place and self.pick(True, False):
            return self._resize_reservation(self.rng.choice(named))
        if self.state.rules.changes_by_id and (change := self._change_by_id()):
            return change
        booking = c.Reserve(
            *self.owner(),
            self.demand(),
            self.now_ms + self.period_or_zero(),
            self.period(),
            constraints=self._constraints(),
        )
        if self.state.rules_version == 1:
            return booking
        if self._uses_mixed_draws():
            gpu = (("gpu", self.pick(1_000, 2_000)),)
            demand = self.pick(gpu, gpu, booking.demand[:1])
            booking = replace(booking, demand=demand, duration_ms=10 * booking.duration_ms)
        if "cpu" in dict(booking.demand) and self.uses("groups", 0.1):
            booking = replace(
                booking, nodes=self.pick(2, c.ALL_NODES), demand=self.pick((), booking.demand)
            )
        booking = replace(
            booking,
            pool=self._pool(),
            shared_with=self.pick((), ("team",), (booking.agent_type,), TYPES),
            idle_ms=self.period() * self.uses("idle", 0.15),
            name=self._reservation_name(),
            limited_protection=self.has_tenants and self.state.rules.strict_delegation,
        )
        return self.pick(
            booking,
            booking,
            replace(booking, start_ms=booking.start_ms + 600_000),
            replace(booking, earliest=True),
            replace(booking, tentative=self.state.rules.capacity_waits),
            replace(booking, start_ms=0, duration_ms=0),
            replace(
                booking,
                start_ms=0,
                duration_ms=min(booking.duration_ms, 60_000),
                cron="* * * * *",
                timezone="UTC",
            ),
            replace(
                booking,
                start_ms=0,
                trigger=self.pick(*WORKFLOWS),
                trigger_on=self.pick(0, 1, 2),
                wait_ms=10 * self.period(),
            ),
        )

    def terminate(self) -> c.Terminate:
        subject_id = self.pick(
            self.allocation()[0], self.cancel().request_id, self.reservation_id()
        )
        if self.state.rules_version >= RULES_12 and self.uses("gentle ends", 0.6):
            is_idle = self.pick(True, False)
            grace_ms = 0 if is_idle else self.period()
            return c.Terminate(self.allocation()[0], "test", grace_ms=grace_ms, is_idle=is_idle)
        return c.Terminate(subject_id, "test")

    def extend_series(self) -> ExtendSeries:
        series = [key for key, each in self.state.templates.by_id.items() if each.event.cron]
        minute_ms = self.now_ms // 60_000 * 60_000
        starts = tuple(range(minute_ms, minute_ms + 300_000, 60_000))
        schedule = starts if self.state.rules.later_occurrences else ()
        return ExtendSeries(self.any_id(series), starts[:2], schedule=schedule)

    def delegate(self) -> c.DelegateBudget:
        amounts = ((self.pick("cpu", "cpu", "api_quota"), self.period()),)
        token = f"{self.rng.getrandbits(128):032x}"
        return c.DelegateBudget(
            token, *self.owner()[:2], amounts, 1_000 + 5 * self.period(), self._budget_token()
        )

    # Administration

    def register(self, node_id: str = "") -> c.RegisterNode:
        node_id = node_id or self.node_id()
        pool = (("pool", "fixed"),) * self.uses("pools", 0.15)
        if node_id in PROVIDERS:
            return c.RegisterNode(
                node_id,
                True,
                (
                    ("api_quota", self.pick(4_000, 8_000)),
                    *self.cache(0.8),
                    *self._offered(PROVIDER_SUBTYPES),
                    *self.custom(0.8, "licence"),
                ),
                attributes=(*pool, ("zone", self.pick("1", "2"))),
            )
        if self.state.rules.reused_kinds and self.uses("many kinds", 0.1):
            # A few of these fill the table, after which they replace the kinds that are unused.
            first = self.rng.randrange(100)
            many = sorted((f"disk.{number}", 1_000) for number in range(first, first + 26))
            return c.RegisterNode(node_id, False, (*self.cores(4), *many))
        devices = self.pick((), ("A", "A"), ("A", "B"))
        capacity = (
            self.cache(0.1)
            + self.cores(4, 4, 6, 8)
            + (("gpu", 2_000),) * bool(devices)
            + self._offered(NODE_SUBTYPES)
            + self.custom(0.8, "slot")
        )
        attributes, taints = (
            (*pool, ("zone", self.pick("1", "2"))),
            (("spot", ""),) * self.uses("taints", 0.04),
        )
        if devices and self._has_sizes():
            attributes = (*self._card_sizes(), *attributes)
        if devices and self.state.rules.stable_cards:
            attributes = (*self.pick((), (), (("gpu.indices", "1,0"),)), *attributes)
        return c.RegisterNode(node_id, False, capacity, devices, attributes, taints=taints)

    def merge_node(self) -> c.MergeNode:
        node = self.register()
        layer = node_layers.flatten(
            node.devices, capacity=node.capacity, attributes=node.attributes, taints=node.taints
        )
        report = node_layers.to_pairs(layer)
        values = tuple(pair for pair in report if self.pick(False, False, True))
        command = c.MergeNode(node.node_id, node.provider, node_layers.OPERATOR, values)
        if self.pick(False, True):
            replaced, unset = (
                self.pick((), ("attributes",), ("taints",)),
                self.pick((), ("capacity.cpu", "devices")),
            )
            return replace(command, replaced=replaced, unset=unset)
        source = self.pick(node_layers.PROGRAM, node_layers.AGENT, node_layers.KUBERNETES)
        return replace(command, source=source, discovered=report, previous=self.pick((), values))

    def cordon(self) -> c.Cordon:
        return c.Cordon(self.node_id(), self._card())

    def _card(self) -> str:
        return self.pick("", "", "0", "1", "3") if self.state.rules.named_card_returns else ""

    def _cordon_cards(self) -> Iterator[c.Entry]:
        """Cordon a card of some nodes, where work or reservations are likely to have it."""
        yield self._entry(c.Cordon(self.node_id(), self.pick("0", "1")) for _ in range(2))

    def uncordon(self) -> c.Uncordon:
        fleet = self.state.fleet
        if self._card() and (rows := [*fleet.card_cordons, *fleet.card_watches]):
            row = self.rng.choice(sorted(rows))
            return c.Uncordon(fleet.ids[row], str(self.pick(0, *fleet.closed_devices(row))))
        closed = [fleet.ids[row] for row in fleet.rows_in_order() if not fleet.is_ready[row]]
        return c.Uncordon(self.rng.choice(closed or NODES))

    def _take_cards_away(self) -> Iterator[c.Entry]:
        """Watch every node, compete for the GPUs, and end some of their holders."""
        yield self._entry(map(self.report_cards, NODES))
        yield self._entry(
            c.Allocate(
                f"{agent_type}_1",
                agent_type,
                "w",
                self.pick(c.LOW, c.MEDIUM, c.HIGH),
                (("gpu", self.pick(500, 1_000, 1_000, 2_000)),),
                duration_ms=self.pick(0, self.period()),
                wait_ms=4 * self.period(),
            )
            for agent_type in TYPES
        )
        allocations = self.state.allocations
        rows = [row for row in allocations.live_rows().tolist() if allocations.get(row, "devices")]
        ids = sorted(allocations.get(row, "id") for row in rows)
        yield self._entry([c.Terminate(self.pick(0, *ids), "test")])
        if self.state.rules.former_holders:
            yield self._entry(self._as_former_holder() for _ in range(self.pick(1, 3)))
            yield from self._move_regained_grant()

    def _move_regained_grant(self) -> Iterator[c.Entry]:
        """Let a former holder ask for a small share, and migrate it, perhaps to an unwatched node."""
        agent_type = self.pick(*TYPES)
        request = c.Allocate(f"{agent_type}_1", agent_type, "w", c.HIGH, (("gpu", 300),))
        yield self._entry([replace(request, lost_grants=self._as_former_holder().lost_grants)])
        allocations = self.state.allocations
        ids = sorted(
            allocations.get(row, "id")
            for row in allocations.live_rows().tolist()
            if load_saved_request(self.state, row).regained
        )
        if not ids:
            return
        allocation_id, target = self.pick(*ids), self.pick("", *NODES)
        if target:  # A node that registers anew has no watch.
            node = c.RegisterNode(target, False, (*self.cores(4), ("gpu", 2_000)), ("A", "B"))
            yield self._entry([c.RemoveNode(target, True), node])
        yield self._entry([c.Migrate(allocation_id, target, self.period_or_zero())])

    def _as_former_holder(self) -> c.Allocate:
        """Return any request, but for GPUs, from a process that has lost some."""
        watches = sorted(self.state.fleet.card_watches.items())
        lost = [each for _, watch in watches for card in watch.withheld for each in card.lost]
        request = self.allocate()
        gpu = 1_000 if request.terms.gpu_memory_mib else self.pick(300, 500, 1_000, 1_000, 2_000)
        return replace(
            request,
            demand=tuple(sorted((dict(request.demand) | {"gpu": gpu}).items())),
            lost_grants=tuple(
                NamedGrant(each.allocation_id, each.token, each.granted_ms)
                for each in lost
                if self.rng.happens(0.7)
            ),
            same_process=request.requeue,
        )

    def report_cards(self, node_id: str = "") -> ReportCards:
        cards = tuple(
            CardFill(device, self.pick(0, 0, 400, 900), self.pick("", "process 7 (python)"))
            for device in range(self.pick(1, 2, 4))
        )
        if self.state.rules.added_card_memory and self.pick(False, True, True):
            cards = tuple(map(self._with_processes, cards))
        read_ms = max(self.state.now_ms - self.pick(0, 0, 3_000), 0)
        return ReportCards(
            node_id or self.node_id(), cards, read_ms, self.pick(self.period(), 600_000)
        )

    def _with_processes(self, fill: CardFill) -> CardFill:
        listed = (
            CardProcess(pid, self.pick(0, 50, 300), self.pick(False, False, True), "python")
            for pid in self.pick((), (), (7,), (8,), (7, 8, 9))
        )
        processes = CardProcess(UNLISTED, self.pick(0, 0, 200)), *listed
        return replace(fill, processes=processes, is_working=self.pick(False, True))

    def set_pool(self) -> pools.SetPool:
        tenants = self.pick((), (), ("team",), ("c",))
        pool = pools.SetPool(self.pick(*POOLS), ANY_VERSION, self.pick(0, c.WORST_FIT), tenants)
        if pool.name == "fixed":
            return pool
        if self._has_sizes():
            pool = replace(pool, devices=("A", "B"), attributes=self._card_sizes())
        return replace(
            pool,
            capacity=self.cores(2, 4) + (("gpu", 2_000),) * bool(pool.devices),
            min_nodes=self.pick(0, 1),
            max_nodes=2,
            cooldown_ms=self.period(),
            startup_ms=10 * self.period(),
            preference=self.pick(0, 0, 0, 1),
            consolidate=self.pick(False, True),
        )

    def _agent_limits(self) -> Vector:
        cores = self.cores(2, 4) * self.uses("agent limits", 0.08)
        limits = cores + self._model_amounts(0.1) + self._sum_limits(0.1)
        return tuple(sorted(limits))  # As the server does.

    def apply_quotas(self, name: str = "") -> c.ApplyQuotas:
        may_refuse = not name and self.state.rules.unknown_callers_refused
        if may_refuse and self.uses("unknown types refused", 0.1):
            refusing = QuotaSpec(refuse_unknown=self.pick(True, False))
            return c.ApplyQuotas((QuotaNode("default", "", (), 1_000, refusing),))
        name = name or self.pick(*QUOTAS)
        parent = "" if name == "team" else self.pick("", "team")
        limits = self.cores(3, 4, 8, 12) * self.uses("limits", 0.3)
        nominal = self.cores(0, 2, 4, 8) * self.uses("nominal", 0.3)
        model_nominal = self._model_amounts(0.3)
        spec = QuotaSpec(
            nominal=nominal + model_nominal,
            borrowing=(nominal and self.pick((), self.cores(0, 2, 4)))
            + (model_nominal and self.pick((), model_nominal)),
            lending=nominal and self.pick((), (), self.cores(0)),
            agent_limits=self._agent_limits(),
            allocations_max=self.pick(1, 3) if self.uses("counts", 0.06) else -1,
            agent_allocations_max=self.pick(1, 2) if self.uses("counts", 0.06) else -1,
            soft=self.uses("soft", 0.06),
            budgets=(self._budget(),) * self.uses("budgets", 0.2),
            grace_ms=self.pick(GRACE_UNSET, 0, self.period()),
        )
        if self.is_billing() and self.uses("billed budgets", 0.3):
            spec = replace(spec, budgets=(*spec.budgets, self._billed_budget()))
        if self.is_billing() and self.uses("workflow budgets", 0.2):
            lifetime = replace(self._billed_budget(), period=periods.LIFETIME, length_ms=0)
            spec = replace(spec, workflow_budgets=(lifetime, self._budget())[: self.pick(1, 2)])
        if limits and self.uses("bursts", 0.3):
            spec = replace(
                spec, burst=2_000, burst_ms=self.period(), burst_priority=self.pick(0, c.HIGH)
            )
        if self.state.rules_version >= RULES_5 and self.uses("duration rules", 0.15):
            default_ms, max_ms = self.period_or_zero(), self.period_or_zero()
            spec = replace(spec, default_duration_ms=default_ms, max_duration_ms=max_ms)
        if self.state.rules_version >= RULES_12 and self.uses("gentle ends", 0.6):
            spec = replace(spec, gpu_idle_timeout_ms=60_000)
        if self.state.rules.allowed_models and self.uses("allowed models", 0.5):
            spec = replace(spec, models=self.pick(("l*",), ("small",), ("small", "large")))
        if self.uses("adjustments", 0.1):
            targets = [adjustments.LIMIT] * len(limits) + [adjustments.NOMINAL] * len(nominal)
            spec = replace(
                spec, adjustments=(self._adjustment(self.pick(adjustments.WEIGHT, *targets)),)
            )
        within: tuple[str, ...] = ()
        if self.has_tenants and self.state.rules.strict_delegation and parent:
            within = self.pick((), (), (parent,))
            spec = replace(
                spec, nominal_from_parent=bool(nominal), nested_agent_limits=bool(spec.agent_limits)
            )
        limits += self._model_amounts(0.6) + self.custom(0.15) + self.cache(0.15)
        limits += self._sum_limits(0.7)
        return c.ApplyQuotas(
            (QuotaNode(name, parent, limits, self.pick(0, 1_000, 1_000, 3_000), spec),),
            within=within,
            earlier_spending=tuple(self._earlier_spending(name, spec)),
        )

    def _earlier_spending(self, quota: str, spec: QuotaSpec) -> Iterator[EarlierSpending]:
        for budget in spec.budgets if self.state.rules.earlier_spending else ():
            if self.rng.happens(0.3):
                steps_ago = self.pick(0, 4, 20) if budget.period == periods.ROLLING else 0
                amount = 1 + budget.amount // self.pick(1, 2, 10)
                yield EarlierSpending(quota, *budget.key, amount, steps_ago, self.now_ms)

    def count_earlier_spending(self) -> c.CountEarlierSpending:
        parts = [
            part
            for budget in list_incomplete(self.state)
            for part in budget.to_spending([self.pick(0, 10**4, 10**10) for _ in budget.starts])
        ]
        return c.CountEarlierSpending(tuple(parts))

    def _budget(self) -> Budget:
        period = self.pick((periods.DAY, 0), (periods.ROLLING, max(60_000, 100 * self._unit_ms)))
        amount = self.period() * self.pick(1, 10, 50)
        is_sum = (
            self.state.rules.kinds_cover_subtypes and self._has_sums() and self.rng.happens(0.3)
        )
        return Budget(
            "network" if is_sum else self.pick("cpu", "cpu", "api_quota"),
            amount,
            *period,
            self.pick(
                REFUSE,
                PREEMPT,
                PREEMPT_OPEN_ENDED if self.state.rules.committed_budgets else PREEMPT,
            ),
        )

    def is_billing(self) -> bool:
        return self.state.rules_version >= RULES_3

    def _billed_budget(self) -> Budget:
        budget = self._budget()
        tokens = replace(budget, kind=f"tokens.{PROVIDER}", amount=2_000, at_zero=REFUSE)
        return self.pick(
            tokens, *[replace(budget, kind=periods.COST, amount=budget.amount * 300)] * 3
        )

    def set_prices(self) -> costs.SetPrices:
        if not self.is_billing():
            return costs.SetPrices((costs.Price("cpu", "", self.pick(0, 10**12)),), (), "USD")
        later = costs.Price("cpu", "", self.pick(0, 3 * 10**12), self.now_ms + 5 * self.period())
        tokens = costs.TokenPrice(PROVIDER, self.pick("tokens", "tokens", "input_tokens"), 10**13)
        if self.state.rules.costed_calls and self.uses("costed calls", 0.7):
            tokens = replace(tokens, dimension=costs.LIST, picos=0, source="openai")
        token_prices = (tokens,)
        if self.state.rules.layered_prices and self.uses("price history", 0.7):
            later = self.pick(later, replace(later, picos=0, is_ended=True))
            discount = costs.TokenPrice(
                PROVIDER, costs.DISCOUNT, 15 * 10**10, "", later.effective_ms
            )
            own = costs.TokenPrice(PROVIDER, "output_tokens", 10**12, "large")
            token_prices = (discount, tokens, own)[self.pick(0, 1) : self.pick(2, 3)]
        return costs.SetPrices(
            (costs.Price("cpu", "", 10**12), later)[: self.pick(1, 2)],
            token_prices,
            "USD",
            "Asia/Kolkata",
            self._prices_digest(),
        )

    def set_calendar(self) -> SetCalendar:
        """Invent a zone whose midnight is often near, since few seeds last a day. Its clocks may change."""
        day_ms = periods.max_period_ms(periods.DAY, 0)
        midnight_ms = self.now_ms + self.pick(self.period(), self.rng.randrange(day_ms))
        offset_ms = day_ms // 2 - (midnight_ms + day_ms // 2) % day_ms
        change_ms = self.now_ms + self.pick(self.period(), day_ms)
        changed_ms = offset_ms + self.pick(-3_600_000, 3_600_000)
        offsets = self.pick(((), (0,)), ((), (offset_ms,)), ((change_ms,), (offset_ms, changed_ms)))
        return SetCalendar(self.state.prices.timezone if self.rng.happens(0.9) else "UTC", *offsets)

    def _prices_digest(self) -> str:
        if self.state.rules_version < RULES_6:
            return ""
        return self.pick("", digest_prices(self.state.prices), "stale")

    def _adjustment(self, target: int) -> adjustments.Adjustment:
        measure = self.pick(
            (adjustments.OLDEST_WAIT, self.period()),
            (adjustments.PENDING_COUNT, 1),
            (adjustments.FLEET, 500),
        )
        condition = adjustments.Condition(*measure, below=self.pick(False, False, True))
        return adjustments.Adjustment(
            "rule",
            (condition,),
            target,
            self.pick(-500, 500),
            share=True,
            lasts_ms=self.period_or_zero(),
        )

    def set_queue(self) -> c.SetQueue:
        half_life_ms, reset = self.pick((0, 0), (-1, -1), (600_000, -1), (-1, periods.DAY))
        return c.SetQueue(
            order=self.pick(c.PRIORITY_WITH_FAIRSHARE, *c.ORDERS),
            ageing_ms=self.pick(0, self.period(), self.period(), 3_600_000),
            backfill=self.pick(c.CONSERVATIVE, *c.BACKFILL_NAMES),
            depth=self.pick(1, 2, 8),
            preemption=self.pick(c.LOWER_PRIORITY, *c.PREEMPTIONS),
            grace_ms=self.period_or_zero(),
            min_run_ms=self.period() * self.uses("minimum run time", 0.5),
            per_hour=self.pick(0, 0, 0, 3),
            half_life_ms=half_life_ms,
            reset=reset,
            reclaim=self.pick(c.NO_RECLAIM, *c.RECLAIMS),
            cpu_threshold=self.pick(0, 80),
            lost_timeout_ms=self.period_or_zero(),
        )

    # Rate limits

    def set_rate_limit(self) -> throttle.SetRateLimit:
        rate = throttle.Rate(throttle.REQUESTS, self.pick(1, 10), self.pick(1_000, 60_000), 5)
        rates: tuple[throttle.Rate, ...] = (rate,)
        if self.uses_new_limiter():
            rates += (
                self.pick(
                    throttle.Rate(throttle.SLOTS, 5, 1_000, 5), throttle.Rate("tokens", 9, 1_000, 9)
                ),
            )
        if scope := self.limit_scope():
            if scope in EACH_AGENT_SCOPES:
                own_account, nested = self.pick(True, False), self.pick(True, False)
                spec = throttle.LimitSpec(rates, own_account=own_account, nested=nested)
                return throttle.SetRateLimit(PROVIDER, scope, spec)
            own_account = scope.startswith(throttle.QUOTA_PREFIX) and self.uses_new_limiter()
            return throttle.SetRateLimit(
                PROVIDER, scope, throttle.LimitSpec(rates, own_account=own_account)
            )
        spec = throttle.LimitSpec(rates, breaker=throttle.BreakerPolicy(minimum_calls=2))
        return throttle.SetRateLimit(PROVIDER, scope, spec)

    def limit_scope(self) -> str:
        has_each_agent = self.state.rules.each_agent_limits and self.uses(
            "limits for each agent", 0.6
        )
        return self.pick(*SCOPES, *(EACH_AGENT_SCOPES if has_each_agent else ()))

    def uses_new_limiter(self) -> bool:
        return self.state.rules.contained_errors and self.pick(True, False)

    def caller(self) -> throttle.Caller:
        allocation_id, _, agent_id = self.allocation()
        return throttle.Caller(
            PROVIDER,
            agent_id,
            agent_id[0],
            self.pick(*c.PRIORITIES),
            self.pick(0, 0, allocation_id),
            "large" if self.uses_new_limiter() else "",
            self.pick("", *WORKFLOWS) if self.is_billing() else "",
            self.state.rules.known_payers and self.pick(True, False),
        )

    def cost(self) -> Vector:
        tokens = (("tokens", self.pick(10, 100, 900)),) if self.is_billing() else ()
        return ((throttle.REQUESTS, self.pick(1, 2, 5)), *tokens)

    def adjust_spending(self) -> c.AdjustSpending:
        budgets = self.state.budgets
        targets = [
            (self.state.quotas.names[row], account.budget.kind, workflow)
            for row in sorted(budgets.by_row)
            for workflow in ("", *budgets.workflows.get(row, ()))
            for account in budgets.stored(row, workflow)
        ]
        quota, kind, workflow = self.pick(("root", "cost", ""), *targets)
        return c.AdjustSpending(
            quota, kind, self.pick(-(10**12), -1000, 1000, 10**9), "why", workflow
        )

    def meter_reading(self) -> MeterReading:
        if not (self.is_billing() and self.uses("meters", 0.5)):
            return NO_READING
        if self.state.rules.costed_calls and self.uses("costed calls", 0.7):
            return MeterReading(True, *(self.pick((), self.costed_bill()) for _ in range(10)))
        return MeterReading(True, *(self.pick((), self.cost()) for _ in range(7)))

    def costed_bill(self) -> Vector:
        nanos = ("cost_nanos", self.pick(1, 10**6, 10**10))
        return self.pick(self.cost(), (nanos, ("costed_input_tokens", 50), ("requests", 1)))

    def feedback(self) -> throttle.Feedback:
        if self.uses_new_limiter():
            scope = self.pick(*range(throttle.STOPS_CALLER + 1))
            return self.pick(
                throttle.Feedback(billing_error="no_credit", scope=scope),
                throttle.Feedback(retry_after_ms=90_000, scope=scope),
                throttle.Feedback(successes=1, remaining=self.cost(), remaining_age_ms=100),
                throttle.Feedback(rate_limited=1, scope=throttle.STOPS_MODEL),
                *[throttle.Feedback()] * 5,
            )
        return self.pick(
            throttle.Feedback(successes=1),
            throttle.Feedback(failures=2),
            throttle.Feedback(rate_limited=1, retry_after_ms=self.period_or_zero()),
        )

    def _call_burst(self) -> Iterator[c.Entry]:
        """Make a few limiters contend for their budgets and get 429s, under a limit that is too high."""
        loose = throttle.LimitSpec((throttle.Rate(throttle.REQUESTS, 1_000, 1_000, 1_000),))
        quotas = self.apply_quotas()
        quota = quotas.nodes[0]
        tokens = replace(self._budget(), kind=f"tokens.{PROVIDER}", amount=2_000, at_zero=REFUSE)
        quota = replace(quota, allowance=replace(quota.allowance, budgets=(tokens,)))
        limit = throttle.SetRateLimit(PROVIDER, "", loose)
        yield self._entry(
            [replace(quotas, nodes=(quota,)), limit, throttle.ResumeProvider(PROVIDER)]
        )
        caller = replace(self.caller(), agent_type=quota.name)
        if self.state.rules.known_token_payers and self.uses("misspelt types", 0.3):
            caller = replace(caller, agent_type=self.pick(*UNCONFIGURED_TYPES))
        for _ in range(8):
            self.now_ms += self.pick(0, 1, 300)
            need = ((throttle.REQUESTS, 1), ("tokens", self.pick(100, 900, 900)))
            scope = self.pick(throttle.STOPS_LIMIT, throttle.STOPS_MODEL)
            draw = throttle.DrawRate(
                replace(caller, priority=self.pick(*c.PRIORITIES)),
                f"burst_{self.pick(*range(5))}",
                self.state.index,
                need=need,
                want=self.pick(need, throttle.add_costs(need, need)),
                wait=True,
                sleep=self.pick(True, False),
                feedback=throttle.Feedback(rate_limited=int(self.rng.random() < 0.1), scope=scope),
            )
            yield self._entry([draw])

    def _calls_of_holder(self) -> Iterator[c.Entry]:
        """Make an agent's limiter move between a rate that it holds and the unreserved rate."""
        limit = throttle.LimitSpec((throttle.Rate(throttle.REQUESTS, 8, 60_000, 4),))
        yield self._entry([self.register(PROVIDER), throttle.ResumeProvider(PROVIDER)])
        if self.pick(True, True, False):
            yield self._entry([throttle.SetRateLimit(PROVIDER, "", limit)])
        request = c.Allocate(*self.owner(), (("api_quota", 2_000),), duration_ms=20_000)
        yield self._entry([request])
        caller = replace(self.caller(), agent_id=request.agent_id, allocation_id=0)
        call = ((throttle.REQUESTS, 1),)
        for used in range(6):
            self.now_ms += self.pick(0, 1, 3_000)
            draw = throttle.DrawRate(
                caller,
                "holder",
                self.state.index,
                used_total=((throttle.REQUESTS, used),) * bool(used),
                keep=self.pick((), call),
                need=self.pick((), call, call),
                want=self.pick((), call, ((throttle.REQUESTS, 3),)),
                wait=True,
                sleep=True,
            )
            yield self._entry([draw])

    def _slow_probes(self) -> Iterator[c.Entry]:
        """Open a breaker, and probe it with calls that outlast their expiry."""
        rates = (throttle.Rate(throttle.REQUESTS, 100, 1_000, 100),)
        breaker = throttle.BreakerPolicy(minimum_calls=2, open_ms=1_000)
        limit = throttle.SetRateLimit(PROVIDER, "", throttle.LimitSpec(rates, breaker=breaker))
        caller = replace(self.caller(), allocation_id=0)
        failures = throttle.DrawRate(
            caller, "prober_0", self.state.index, feedback=throttle.Feedback(failures=50)
        )
        yield self._entry([limit, throttle.ResumeProvider(PROVIDER), failures])
        call = ((throttle.REQUESTS, 1),)
        for _ in range(6):
            self.now_ms += self.pick(300, 1_000)
            probe = self.pick(*[throttle.PROBE_RUNNING] * 3, throttle.PROBE_SUCCEEDED)
            holder = f"prober_{self.pick(0, 1, 2)}"
            draw = throttle.DrawRate(caller, holder, self.state.index, need=call, probe=probe)
            yield self._entry([draw])

    def draw_rate(self) -> throttle.DrawRate:
        caller, cost = self.caller(), self.cost()
        return throttle.DrawRate(
            caller,
            caller.agent_id,
            self.state.index,
            need=cost,
            want=cost,
            billing=self.meter_reading(),
            sleep=self.uses_new_limiter(),
            timeout_ms=self.period_or_zero() if self.uses_new_limiter() else 0,
            running=int(self.uses_new_limiter()),
            wait=self.pick(True, False),
            feedback=self.feedback(),
        )


GENERATORS: dict[type[c.Command], tuple[int, Callable[[Workload], c.Command]]] = {
    c.Allocate: (200, Workload.allocate),
    c.Renew: (25, lambda w: c.Renew(*w.allocation(), w.period_or_zero())),
    c.Release: (60, lambda w: c.Release(*w.allocation())),
    c.RenewWait: (10, Workload.renew_wait),
    node_assignments.Rebind: (20, Workload.rebind),
    node_assignments.ReplaceVictims: (8, Workload.replace_victims),
    c.Cancel: (15, Workload.cancel),
    c.Prioritize: (15, lambda w: c.Prioritize(w.cancel().request_id, w.pick(*c.PRIORITIES))),
    c.Resize: (15, lambda w: c.Resize(*w.allocation(), w.demand())),
    c.Migrate: (
        12,
        lambda w: c.Migrate(w.allocation()[0], w.pick("", "", *NODES), w.period_or_zero()),
    ),
    c.Terminate: (
        8,
        Workload.terminate,
    ),
    c.Reserve: (25, Workload.reserve),
    c.CancelReservation: (8, lambda w: c.CancelReservation(w.reservation_id())),
    ExtendSeries: (4, Workload.extend_series),
    FireTrigger: (4, lambda w: FireTrigger(w.pick(*WORKFLOWS))),
    c.RegisterNode: (14, Workload.register),
    c.MergeNode: (6, Workload.merge_node),
    c.Cordon: (2, Workload.cordon),
    c.Uncordon: (14, Workload.uncordon),
    c.Drain: (5, Workload.drain),
    c.RemoveNode: (1, lambda w: c.RemoveNode(w.node_id(), w.pick(True, False))),
    c.MarkLost: (2, lambda w: c.MarkLost(w.node_id())),
    c.MarkReturned: (6, lambda w: c.MarkReturned(w.node_id())),
    ReportCards: (12, Workload.report_cards),
    c.MeasureNode: (
        6,
        lambda w: c.MeasureNode(
            w.pick(*NODES),
            w.pick((), (("cpu", 100),), (("cpu", 950),)),
            w.period(),
            w.pick(0, 1, 5),
        ),
    ),
    c.SetQuota: (
        3,
        lambda w: c.SetQuota(w.pick(*QUOTAS), w.pick("", "team"), w.cores(0, 2, 4, 8, 16)),
    ),
    c.ApplyQuotas: (10, Workload.apply_quotas),
    c.DeleteQuota: (2, lambda w: c.DeleteQuota(w.pick(*QUOTAS))),
    c.DelegateBudget: (8, Workload.delegate),
    c.AdjustSpending: (3, Workload.adjust_spending),
    c.CountEarlierSpending: (5, Workload.count_earlier_spending),
    c.ReturnBudget: (3, lambda w: c.ReturnBudget(w.any_id(w.state.delegations.by_id))),
    c.SetQueue: (5, Workload.set_queue),
    c.OpenSession: (2, lambda _: c.OpenSession()),
    c.CloseSession: (1, lambda w: c.CloseSession(w.any_id(w.state.sessions.sessions))),
    c.SwitchRules: (4, lambda w: c.SwitchRules(w.rng.randint(w.first_rules, w.last_rules))),
    c.TakeLead: (4, lambda w: c.TakeLead("r1", w.pick(0, w.now_ms - w.state.now_ms))),
    ConfirmTime: (1, lambda _: ConfirmTime()),
    RecordBackup: (1, lambda w: RecordBackup(w.state.index)),
    c.Tick: (10, lambda _: c.Tick()),
    # `entries` places these two itself, so that every pause ends.
    PauseScheduling: (0, lambda _: PauseScheduling()),
    ResumeScheduling: (0, lambda _: ResumeScheduling()),
    pools.SetPool: (6, Workload.set_pool),
    pools.DeletePool: (2, lambda w: pools.DeletePool(w.pick(*POOLS))),
    pools.MoveNodes: (
        6,
        lambda w: pools.MoveNodes(
            (w.node_id(),),
            w.pick("", *POOLS),
            *w.pick(
                (pools.KEEP, 0),
                (pools.DRAIN, w.period_or_zero()),
                (pools.PREEMPT, w.period_or_zero()),
            ),
        ),
    ),
    pools.ScalePool: (6, lambda _: pools.ScalePool("elastic")),
    pools.AbandonOrder: (2, lambda w: pools.AbandonOrder(w.ordered_node_id())),
    pools.ConfirmRemoval: (3, lambda w: pools.ConfirmRemoval(w.ordered_node_id())),
    throttle.SetRateLimit: (3, Workload.set_rate_limit),
    throttle.DeleteRateLimit: (2, lambda w: throttle.DeleteRateLimit(PROVIDER, w.limit_scope())),
    throttle.ResumeProvider: (2, lambda _: throttle.ResumeProvider(PROVIDER)),
    throttle.DropClaims: (1, lambda w: throttle.DropClaims(PROVIDER, (w.caller().agent_id,))),
    throttle.DrawRate: (8, Workload.draw_rate),
    throttle.AcquirePermit: (
        8,
        lambda w: throttle.AcquirePermit(
            w.caller(), w.pick("p1", "p2"), w.cost(), w.pick(True, False)
        ),
    ),
    throttle.SettlePermit: (
        6,
        lambda w: throttle.SettlePermit(PROVIDER, w.pick("p1", "p2"), True, w.cost(), w.feedback()),
    ),
    costs.SetPrices: (2, Workload.set_prices),
    SetCalendar: (4, Workload.set_calendar),
    costs.ReportUse: (
        2,
        lambda w: costs.ReportUse(*w.allocation(), w.period_or_zero(), w.cores(1), w.cores(2)),
    ),
    access.Bind: (
        2,
        lambda w: access.Bind(
            w.pick(*PRINCIPALS),
            w.pick("agent", "custom", access.CALLER),
            w.pick("", *QUOTAS),
            "",
            c.HIGH,
        ),
    ),
    access.Unbind: (
        2,
        lambda w: access.Unbind(
            w.pick(*PRINCIPALS),
            keep_tokens=w.state.rules.tokens_end_with_bindings and w.rng.happens(0.3),
        ),
    ),
    access.SetRole: (2, lambda _: access.SetRole("custom", (access.VIEW,))),
    access.DeleteRole: (2, lambda _: access.DeleteRole("custom")),
    access.SetDefaultRole: (2, lambda w: access.SetDefaultRole(w.pick("custom", access.NO_ROLE))),
    access.IssueToken: (
        2,
        lambda w: access.IssueToken(
            f"{w.rng.getrandbits(256):064x}", w.pick(*PRINCIPALS), w.period()
        ),
    ),
    access.RevokeToken: (
        2,
        lambda w: access.RevokeToken(
            w.any_id(each.token_id for each in w.state.access.tokens.values())
        ),
    ),
    access.RevokeCertificate: (2, lambda w: access.RevokeCertificate(w.pick("a1", "b2"))),
    access.ClaimNodes: (2, lambda w: access.ClaimNodes(w.pick(*PRINCIPALS), (w.node_id(),))),
    access.SetPrincipalLimits: (
        2,
        lambda w: access.SetPrincipalLimits(w.pick(*PRINCIPALS), pending=w.pick(0, 1)),
    ),
    audit.RecordCall: (
        2,
        lambda w: audit.RecordCall(audit.DENIAL, "Allocate", audit.DENIED, "r1", w.now_ms),
    ),
}
"""The relative frequency and the generator of every command type."""
