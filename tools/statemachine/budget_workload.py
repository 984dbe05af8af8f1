"""Press on budgets that never change, so that the ledger can tell that none is overspent."""

from collections.abc import Callable

from raftalloc.core import machine
from raftalloc.core.model import commands as c
from raftalloc.core.model import events
from raftalloc.core.model.accounting.costs import Price, SetPrices
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.quotas.periods import COST, DAY, HOUR_S, ROLLING
from raftalloc.core.model.quotas.quota_spec import (
    PREEMPT_OPEN_ENDED,
    SECOND_MS,
    Budget,
    QuotaNode,
    QuotaSpec,
)
from raftalloc.core.state.root import RULES_VERSION
from tools.simulation.rng import RandomSource
from tools.statemachine.budget_ledger import BudgetLedger
from tools.statemachine.replicas import Replicas

COMMANDS = 250
_MINUTE_MS = 60_000
_HOUR_MS = 60 * _MINUTE_MS
_WINDOW_MS = 12 * _HOUR_MS
_PRICES = {"cheap1": 1, "cheap2": 1, "dear": 3}
_SUBTREES = {"org": ("a", "b"), "a": ("a",), "b": ("b",)}
_ROUNDING = DAY_MS // SECOND_MS
"""An account's rate is rounded by up to a unit-ms each millisecond."""
_WORKFLOWS = ("w", "x")
_OPEN_ENDED = "open"
"""Ends the ID of an agent whose requests have no duration."""


class BudgetWorkload:
    """Two teams under one parent, each with random budgets of hours and money."""

    def __init__(self, seed: int, replicas: Replicas) -> None:
        self._rng = RandomSource(seed, "budgets")
        self._replicas = replicas
        self._state = replicas.live
        self._ledger = BudgetLedger(_PRICES)
        self._grants: dict[int, events.Granted] = {}
        self._specs = {name: self._spec() for name in _SUBTREES}
        self._price_changes = self._schedule_prices()
        self._now_ms = 1

    def run(self) -> None:
        self._apply(c.SwitchRules(RULES_VERSION))
        self._set_up()
        steps: list[Callable[[], list[c.Command]]] = [
            *[self._allocate] * 5,
            *(self._batch, self._release, self._extend, self._extend),
            *(self._resize, self._migrate, self._drain),
            *(self._reserve, self._reserve, self._change, self._cancel),
        ]
        for _ in range(COMMANDS):
            self._advance(self._rng.choice((0, 1, _MINUTE_MS, 20 * _MINUTE_MS, 2 * _HOUR_MS)))
            if self._rng.happens(0.2):
                self._replicas.restore_twin()
            self._apply(*self._rng.choice(steps)())
            self._check_spending()
        self._advance(2 * DAY_MS)
        self._replicas.check_states()
        for name, spec in self._specs.items():
            for budget in spec.budgets:
                self._ledger.check(_SUBTREES[name], budget, self._now_ms)
            for budget in spec.workflow_budgets:
                for workflow in _WORKFLOWS:
                    self._ledger.check(_SUBTREES[name], budget, self._now_ms, workflow)

    def _check_spending(self) -> None:
        """Compare each daily cost budget with the bill."""
        state = self._state
        for name, subtree in _SUBTREES.items():
            for account in state.budgets.stored(state.quotas.row(name)):
                if (account.budget.kind, account.budget.period) == (COST, DAY):
                    now_ms = state.now_ms
                    billed = self._ledger.spent(subtree, now_ms - now_ms % DAY_MS, now_ms)
                    spent = account.spent_at(now_ms) / SECOND_MS
                    assert abs(spent - billed) < _ROUNDING, (
                        f"{name} spent {spent}, but was billed {float(billed)}"
                    )

    def _spec(self) -> QuotaSpec:
        budgets = tuple(self._budget(kind) for kind in ("cpu", COST) if self._rng.happens(0.5))
        per_workflow = (self._budget(self._rng.choice(("cpu", COST))),) * self._rng.happens(0.3)
        return QuotaSpec(budgets=budgets, workflow_budgets=per_workflow)

    def _budget(self, kind: str) -> Budget:
        core_hours = self._rng.choice((20, 60, 150))
        amount = core_hours * (2 * 10**9 if kind == COST else 1_000 * HOUR_S)
        period = self._rng.choice(((DAY, 0), (DAY, 0), (ROLLING, _WINDOW_MS)))
        return Budget(kind, amount, *period, PREEMPT_OPEN_ENDED)

    def _schedule_prices(self) -> dict[int, dict[str, int]]:
        """Return the later prices of each node by their time. They are known from the start."""
        count = self._rng.choice((0, 2, 6))
        times = [self._rng.randint(1, 400) * 20 * _MINUTE_MS for _ in range(count)]
        return {
            at_ms: {name: self._rng.choice((0, 1, 2, 6)) for name in _PRICES}
            for at_ms in sorted(times)
        }

    def _set_up(self) -> None:
        nodes = [
            c.RegisterNode(name, False, (("cpu", 8_000),), (), (("class", name),), static=True)
            for name in _PRICES
        ]
        prices = tuple(
            Price("cpu", name, price * 10**12, effective_ms)
            for effective_ms, by_node in {0: _PRICES, **self._price_changes}.items()
            for name, price in by_node.items()
        )
        quotas = tuple(
            QuotaNode(name, "" if name == "org" else "org", allowance=spec)
            for name, spec in self._specs.items()
        )
        queue = c.SetQueue(grace_ms=self._rng.choice((0, 30_000, 10 * _MINUTE_MS)))
        self._apply(*nodes, SetPrices(prices, (), "USD"), c.ApplyQuotas(quotas), queue)

    def _advance(self, span_ms: int) -> None:
        """Tick whenever a timer is due, as a leader does."""
        until_ms = self._now_ms + span_ms
        while 0 < (due_ms := machine.next_due_ms(self._state)) <= until_ms:
            self._now_ms = max(self._now_ms, due_ms)
            self._apply()
        self._now_ms = until_ms

    def _apply(self, *commands: c.Command) -> None:
        for at_ms in [each for each in self._price_changes if each <= self._now_ms]:
            self._ledger.change_prices(self._price_changes.pop(at_ms), at_ms)
        envelopes = tuple(map(c.CommandEnvelope, commands or (c.Tick(),)))
        for event in self._replicas.apply(c.Entry(self._now_ms, "r1", envelopes)):
            is_open_ended = getattr(event, "agent_id", "").endswith(_OPEN_ENDED)
            self._ledger.observe(event, self._now_ms, is_open_ended=is_open_ended)
            if isinstance(event, events.Granted):
                self._grants[event.allocation_id] = event
            elif isinstance(event, events.Ended):
                del self._grants[event.allocation_id]

    def _request(self, duration_ms: int, **fields: object) -> c.Allocate:
        team = self._rng.choice(("a", "b"))
        agent = f"{team}_{'timed' if duration_ms else _OPEN_ENDED}"
        owner = agent, team, self._rng.choice(_WORKFLOWS), self._rng.choice((c.LOW, c.HIGH))
        return c.Allocate(*owner, self._cores(), duration_ms=duration_ms, **fields)  # type: ignore[arg-type]

    def _cores(self) -> tuple[tuple[str, int], ...]:
        return (("cpu", self._rng.choice((250, 1_000, 2_000, 4_000))),)

    def _duration_ms(self) -> int:
        return self._rng.choice(
            (10 * _MINUTE_MS, _HOUR_MS, 5 * _HOUR_MS, 11 * _HOUR_MS, 30 * _HOUR_MS)
        )

    def _allocate(self) -> list[c.Command]:
        rng = self._rng
        wait_ms = rng.choice((0, 6 * _HOUR_MS))
        booking = rng.choice([0, 0, *self._state.reservations.by_id])
        count = rng.choice((1, 1, 3))
        request = self._request(
            self._duration_ms() if rng.happens(0.7) else 0,
            count=count,
            gang=count > 1 and rng.happens(0.5),
            wait_ms=wait_ms,
            requeue=bool(wait_ms) and rng.happens(0.5),
            reservation_id=booking,
        )
        return [request]

    def _batch(self) -> list[c.Command]:
        durations = (0, _MINUTE_MS, 10 * _MINUTE_MS, self._duration_ms())
        return [self._request(self._rng.choice(durations)) for _ in range(12)]

    def _held(self) -> list[tuple[int, int, str]]:
        """Return the ID, token and agent of one live allocation, if there is any."""
        held = [(each.allocation_id, each.token, each.agent_id) for each in self._grants.values()]
        return [self._rng.choice(held)] if held else []

    def _release(self) -> list[c.Command]:
        return [c.Release(*each) for _ in range(self._rng.choice((1, 8))) for each in self._held()]

    def _extend(self) -> list[c.Command]:
        return [c.Renew(*each, self._duration_ms()) for each in self._held()]

    def _resize(self) -> list[c.Command]:
        return [c.Resize(*each, self._cores()) for each in self._held()]

    def _migrate(self) -> list[c.Command]:
        to = self._rng.choice(("", "", *_PRICES))
        grace_ms = self._rng.choice((_MINUTE_MS, _HOUR_MS))
        return [c.Migrate(each[0], to, grace_ms) for each in self._held()]

    def _drain(self) -> list[c.Command]:
        node_id = self._rng.choice(tuple(_PRICES))
        if self._rng.happens(0.3):
            return [c.Drain(node_id, self._now_ms + 10 * _MINUTE_MS, moves=True)]
        return [c.Uncordon(name) for name in _PRICES]

    def _reserve(self) -> list[c.Command]:
        team = self._rng.choice(("a", "b"))
        window = self._now_ms + self._rng.choice((0, 1, 1, 15, 40)) * _HOUR_MS, self._duration_ms()
        shared_with = self._rng.choice(((), ("org",)))
        return [c.Reserve(team, team, "w", c.HIGH, self._cores(), *window, shared_with=shared_with)]

    def _booked(self) -> list[events.ReservationMade]:
        """Return one reservation, if there is any."""
        booked = [each.event for each in self._state.reservations.by_id.values()]
        return [self._rng.choice(booked)] if booked else []

    def _change(self) -> list[c.Command]:
        return [
            c.Reserve(
                *(each.agent_id, each.agent_type, each.workflow_id, each.priority, self._cores()),
                each.start_ms + self._rng.choice((0, 0, _HOUR_MS)),
                self._duration_ms(),
                shared_with=each.shared_with,
                changed_id=each.template_id or each.reservation_id,
            )
            for each in self._booked()
        ]

    def _cancel(self) -> list[c.Command]:
        return [c.CancelReservation(each.reservation_id) for each in self._booked()]


def run_budget_seed(seed: int, trace: list[object] | None = None) -> None:
    BudgetWorkload(seed, Replicas(trace)).run()
