"""A plan's kind is derived in one module, whose table the docs repeat."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from raftalloc.core.model.events import Promised
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.rules import RULES, RULES_3, RULES_4
from raftalloc.core.model.scheduling.waits import CapacityAwaited
from raftalloc.core.state.queue import plans
from raftalloc.core.state.queue.plans import PlanKind, build_planned_start, build_wait_plan

ROOT = Path(__file__).resolve().parents[3]
CPU = (("cpu", 1_000),)
PLACED = Promised(1, 100, 200, False, 1, CPU, ("n1",), ("n1",), ())
HOLD = replace(PLACED, expires_ms=150)
QUOTA_HOLD = replace(HOLD, nodes=(), suppliers=())
UNPLACED_HOLD = replace(HOLD, nodes=("",), suppliers=(UNPLACED,))
WAIT = CapacityAwaited(1, 0, CPU, (), 100, 200, nodes=("n1",), suppliers=("n1",))


@pytest.mark.parametrize(
    ("plan", "kind"),
    [
        (build_planned_start(PLACED), PlanKind.BACKFILL),
        (build_planned_start(replace(PLACED, nodes=(), suppliers=())), PlanKind.QUOTA_START),
        (build_planned_start(HOLD), PlanKind.HOLD),
        (build_planned_start(UNPLACED_HOLD), PlanKind.HOLD),
        (build_planned_start(QUOTA_HOLD), PlanKind.QUOTA_HOLD),
        (build_planned_start(replace(PLACED, held=True)), PlanKind.CLAIM),
        (build_wait_plan(WAIT), PlanKind.WAIT_HOLD),
        (build_wait_plan(replace(WAIT, claim_id=7)), PlanKind.WAIT_CLAIM),
    ],
)
def test_stored_record_gives_the_kind(plan, kind):
    assert plan.kind is kind


@pytest.mark.parametrize(
    ("event", "version", "expected"),
    [
        (QUOTA_HOLD, RULES_3, True),
        (QUOTA_HOLD, RULES_4, True),
        (UNPLACED_HOLD, RULES_3, True),
        (UNPLACED_HOLD, RULES_4, False),
        (HOLD, RULES_3, False),
    ],
)
def test_only_older_rules_take_an_unplaced_plan_for_a_quota_hold(event, version, expected):
    assert build_planned_start(event).awaits_only_quota(RULES[version]) is expected


@pytest.mark.parametrize("kind", PlanKind)
def test_table_keeps_the_assumptions_of_placement(kind):
    # `placement.timeline` and the kernel carry one flag per start time for both facts.
    assert kind.yields_before_start is not kind.is_claim
    # `backfill.protected_starts` asks `may_pass` about both at once.
    assert kind.yields_to_short_work is kind.yields_to_evictors


@pytest.mark.parametrize("kind", PlanKind)
def test_docs_repeat_the_table(kind):
    text = (ROOT / "docs/internals/scheduling-cycle.md").read_text()
    (row,) = re.findall(rf"^\| `{kind.name}` \|.*\|(.*)\|(.*)\|$", text, re.MULTILINE)
    _, passers, endings = kind.value
    assert set(re.findall(r"`(\w+)`", row[0])) == {flag.name for flag in passers}
    assert set(re.findall(r"`(\w+)`", row[1])) == {flag.name for flag in endings}


# No other module infers a kind

PLAN_SOURCES = ("Promised", "PlannedStart", "planned_starts", "CapacityAwaited", ".waits.")
"""A file that handles plans contains one of these."""
FIELD = re.compile(r"\.(held|expires_ms|amounts|nodes|suppliers|claim_id)\b|case Promised")
SENTINEL = r"(?P<read>[\w.\[\]]+\.(amounts|nodes|suppliers|claim_id))"
"""A field that may be read, but not tested for being empty."""
INFERENCES = [
    re.compile(r"(?P<read>[\w.\[\]]+\.(held|expires_ms))\b(?!`)"),
    re.compile(rf"\b(if |not |and |or |bool\(|not \(){SENTINEL}(?![\w.\[]| in | not in )"),
    re.compile(rf"{SENTINEL}(\)? [=!>]=? (0\b|\(\)|\{{\}})| (and|or) )"),
    re.compile(r"case (?P<read>Promised\(\w+)="),
]
OTHER_READS = {
    "*": (
        *("pending.expires_ms", "request.expires_ms", "matrix.held", "quotas.held"),
        *("reservation.held", "limits.held", "meters.held", "tree.held"),
        *("wait.suppliers", "old.suppliers"),  # Whether a wait has a plan at all.
    ),
    "codec/snapshot_reader.py": ("requests[lease[0]].expires_ms",),
    "codec/snapshot_writer.py": ("item.expires_ms",),
    "decide/migration/moves.py": ("granted.expires_ms",),
    "decide/reservations/templates.py": ("event.expires_ms",),
    "evolve/allocations.py": ("event.expires_ms",),
    "evolve/dispatch.py": ("event.expires_ms",),
    "evolve/outages.py": ("record.held", "record.expires_ms"),
    "query/views.py": ("delegation.event.expires_ms",),
    "scheduler/backfill/planning.py": ("start.expires_ms",),
    "scheduler/backfill/standby.py": ("plan.event.expires_ms",),  # The expiry of a known hold.
    "scheduler/backfill/start_search.py": ("start.expires_ms",),
    "scheduler/pools/demand.py": ("event.nodes",),
    "state/root.py": ("delegation.event.expires_ms",),
    "tools/simulation/oracles/pools.py": ("each.nodes",),
}
"""By file, the endings of the expressions that read a field of the same name in another record."""


def inferences(source: str, other_reads: tuple[str, ...] = ()) -> list[str]:
    """Return the expressions that may infer a plan's kind from its fields."""
    return [
        match["read"]
        for line in filter(FIELD.search, source.splitlines())
        for pattern in INFERENCES
        for match in pattern.finditer(line)
        if not match["read"].endswith(other_reads)
    ]


@pytest.mark.parametrize(
    "source",
    [
        "is_claim = plan.event.held",
        "is_hold = event.expires_ms > 0",
        "rows = [plan for plan in plans if not plan.amounts]",
        "is_quota_hold = len(plan.event.nodes) == 0",
        "goes_first = wait.claim_id or outranks",
        "case Promised(held=True):",
    ],
)
def test_inference_is_detected(source):
    assert inferences(source)


def test_no_other_module_infers_a_kind():
    found = {}
    for path in (*ROOT.glob("raftalloc/**/*.py"), *ROOT.glob("tools/**/*.py")):
        source = path.read_text()
        if path != Path(plans.__file__) and any(name in source for name in PLAN_SOURCES):
            name = path.relative_to(ROOT).as_posix().removeprefix("raftalloc/core/")
            found[name] = inferences(source, OTHER_READS["*"] + OTHER_READS.get(name, ()))
    # Read `plan.kind` instead. If the expression is no plan, add it to `OTHER_READS`.
    assert {name: reads for name, reads in found.items() if reads} == {}
