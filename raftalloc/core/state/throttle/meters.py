"""The billing state of holders.

A meter has running totals of the usage that the provider reported and of the usage that was only
estimated, and a report is charged for its difference from them.

Budgets keep the amount of a meter's budget hold free.

A limiter's meter outlives its holder as a retired meter, so that a report that is repeated or
corrected after a long outage or a long call still counts exactly once. A `confirmed` meter
need not, because its limiter will supply the same totals as the baseline of a new one.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.throttling.throttle import add_costs, min_costs, subtract_costs
from raftalloc.core.state.throttle.compaction import compacted

RETIRED_MAX: Final = 16_384
"""Meters that are kept without a holder. The oldest is dropped first."""
RETIRED_MS: Final = 7 * DAY_MS
"""How long they are kept, not counting outages. A limiter that returns later resumes from the totals
that it saw confirmed.
"""
_DROPPED_MAX: Final = 1_024
"""Meters that one `drop_old` call drops."""

MeterKey = tuple[str, str]
"""(provider, holder)."""
Payer = tuple[str, str, str, str, str, bool]
"""(provider, principal, model, agent type, workflow, allocated): all that selects a call's budgets.

`allocated` says that an allocation's rate has already paid for the requests.
"""
Weights = Mapping[str, int]
"""The budget cost of one token or request, by billed dimension. All budgets count in unit-ms."""


class Tariff(NamedTuple):
    """How a payer's calls spend the budgets of one quota or workflow.

    Attributes:
        quota: The quota's row.
        workflow: The workflow within that quota, or empty for the quota's own budgets.
        weights: By budget kind.
    """

    quota: int
    workflow: str
    weights: dict[str, Weights]


class Meters:
    """Meters by provider and holder.

    Attributes:
        active: The meters of current holders.
        retired: Those of former holders, oldest first.
        retired_ms: When each of those was retired, in the same order.
        expired: Active meters whose holder has just expired with a hold left. The same log entry
            charges those holds, so this is empty between entries.
        has_billed: Whether any call or reservation may ever have been billed. Rules before 13 do not keep this.
        held: Derived: the holds in unit-ms by (quota row, workflow, budget kind). None until needed.
        tariffs: Derived: a cache of each payer's tariffs. It is cleared whenever `held` is dropped.
    """

    def __init__(self) -> None:
        self.active: dict[MeterKey, CallsBilled] = {}
        self.retired: OrderedDict[MeterKey, CallsBilled] = OrderedDict()
        self.retired_ms: dict[MeterKey, int] = {}
        self.expired: dict[MeterKey, None] = {}
        self.has_billed = False
        self.held: dict[tuple[int, str, str], int] | None = None
        self.tariffs: dict[Payer, list[Tariff]] = {}

    def find(self, name: str, holder: str) -> CallsBilled | None:
        """Return the meter of a current or former holder of the provider `name`."""
        return self.active.get((name, holder)) or self.retired.get((name, holder))

    def put(self, meter: CallsBilled) -> None:
        """Store a holder's latest meter as active."""
        key = meter.name, meter.holder
        self.retired.pop(key, None)
        self.retired_ms.pop(key, None)
        self.expired.pop(key, None)
        self.active[key] = meter

    def on_holder_gone(self, key: MeterKey, now_ms: int) -> None:
        """Retire or drop a meter. One that still has a hold to charge is only marked as `expired`."""
        meter = self.active.get(key)
        if meter is None:
            return
        if meter.held:
            self.expired[key] = None
            return
        del self.active[key]
        # Only itemized holders send running totals, which they may repeat.
        if meter.itemized and not meter.confirmed:
            self.retired[key] = meter
            self.retired_ms[key] = now_ms
            if len(self.retired) > RETIRED_MAX:
                self._drop_oldest()

    def drop_old(self, now_ms: int) -> None:
        """Drop a bounded number of the meters that were retired over `RETIRED_MS` ago."""
        for _ in range(min(len(self.retired), _DROPPED_MAX)):
            oldest = next(iter(self.retired))
            if self.retired_ms[oldest] + RETIRED_MS > now_ms:
                return
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        key, _ = self.retired.popitem(last=False)
        del self.retired_ms[key]

    def release_memory(self) -> None:
        """Shrink the tables that a crowd of agents has left almost empty."""
        self.active = compacted(self.active)
        self.retired = compacted(self.retired)
        self.retired_ms = compacted(self.retired_ms)

    def extend_retention(self, gap_ms: int) -> None:
        """Keep the retired meters for longer by an outage, in which no limiter could report."""
        self.retired_ms = {key: at_ms + gap_ms for key, at_ms in self.retired_ms.items()}

    def restart_retention(self, now_ms: int) -> None:
        """Treat every retired meter as retired now, for when the real times were not stored."""
        self.retired_ms = dict.fromkeys(self.retired, now_ms)

    def restore_retention(self, times: Sequence[int] | None) -> None:
        """Load `retired_ms` from a snapshot, which has no times without the rule `timed_sweeps`."""
        if times is None:
            self.restart_retention(now_ms=0)
        else:
            self.retired_ms = dict(zip(self.retired, map(int, times), strict=True))


def advance_meter(
    meter: CallsBilled,
    reported: Vector,
    estimated: Vector,
    held: Vector,
    now_ms: int,
    sequence: int,
) -> CallsBilled:
    """Build the event that brings a meter to new totals.

    `reported` and `estimated` are the new totals, whereas the event's fields of those names are the
    increases. Reported usage only rises, so () leaves it as it is. Estimates can fall, but the refund,
    `withdrawn`, is at most `revocable`: what this meter has charged for estimates and not yet refunded.

    For example, a call was estimated at 100 tokens, and the provider then reports 80. The totals become
    80 reported and 0 estimated, so the event charges 80 and withdraws 100.
    """
    added = subtract_costs(estimated, meter.estimated_total)
    withdrawn = min_costs(subtract_costs(meter.estimated_total, estimated), meter.revocable)
    increase = subtract_costs(reported, meter.reported_total)
    return replace(
        meter,
        sequence=sequence,
        reported=increase,
        estimated=added,
        withdrawn=withdrawn,
        granted=(),
        held=held,
        reported_total=add_costs(meter.reported_total, increase),
        estimated_total=estimated,
        revocable=add_costs(subtract_costs(meter.revocable, withdrawn), added),
        estimated_ms=now_ms if added else meter.estimated_ms,
        confirmed=False,
    )


def charge_hold(meter: CallsBilled, now_ms: int) -> CallsBilled:
    """Build the event that charges an expired hold as an estimate, as far as its calls had got."""
    lost = min_costs(meter.held, meter.accrued or meter.held)
    return advance_meter(
        replace(meter, accrued=()),
        reported=(),
        estimated=add_costs(meter.estimated_total, lost),
        held=(),
        now_ms=now_ms,
        sequence=meter.sequence,
    )
