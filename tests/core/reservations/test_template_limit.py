"""Which reservations count towards the limit on series and conditional reservations."""

from dataclasses import replace

import pytest

from raftalloc.core.decide.reservations import templates
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rejections import LIMIT_REACHED
from raftalloc.core.query.table_sizes import table_sizes
from raftalloc.core.scheduler.reservations.booking import search
from tests.core.support.commands import code_of, node, reserve
from tests.core.support.harness import HOUR, Harness

SINGLE = reserve(cpu=1, start_ms=HOUR, duration_ms=HOUR)
SERIES = replace(SINGLE, cron="0 2 * * *", timezone="UTC")
CONDITIONAL = replace(SINGLE, trigger="go", wait_ms=HOUR)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(templates, "TEMPLATES_MAX", 2)


def named(command, names):
    return [replace(command, name=name) for name in names]


def is_refused(harness, command):
    outcome = harness.submit(command)
    assert outcome.status == DONE or code_of(outcome) == LIMIT_REACHED
    return outcome.status != DONE


def reported_size(harness):
    return {each.name: each.entries for each in table_sizes(harness.state)}["series_and_triggers"]


def test_named_single_windows_leave_room_for_series():
    harness = Harness(node("n1", cpu=100), *named(SINGLE, "abc"))
    assert reported_size(harness) == 0
    harness.submit(SERIES, *named(CONDITIONAL, "d"))
    assert reported_size(harness) == 2
    assert len(harness.state.templates.by_id) == 5


@pytest.mark.parametrize("limited", [SERIES, CONDITIONAL])
def test_a_full_table_refuses_only_another_series_or_condition(limited):
    harness = Harness(node("n1", cpu=100), *named(limited, "ab"))
    assert not is_refused(harness, replace(SINGLE, name="c"))
    unnamed_id = harness.submit(SINGLE).subject
    assert not is_refused(harness, replace(SINGLE, changed_id=unnamed_id, start_ms=2 * HOUR))
    assert not is_refused(harness, replace(limited, name="a", duration_ms=2 * HOUR))
    bookings = dict(harness.state.reservations.by_id)
    for change in ({}, {"name": "new"}, {"name": "c"}, {"changed_id": unnamed_id}):
        assert is_refused(harness, replace(limited, **change))
    assert harness.state.reservations.by_id == bookings
    harness.submit(replace(SINGLE, name="a"))
    assert not is_refused(harness, replace(limited, name="c"))
    assert reported_size(harness) == 2


def test_named_single_windows_count_as_active_reservations(monkeypatch):
    monkeypatch.setattr(search, "RESERVATIONS_MAX", 3)
    harness = Harness(node("n1", cpu=100), *named(SINGLE, "abc"))
    assert is_refused(harness, replace(SINGLE, name="d"))
    assert len(harness.state.templates.by_id) == 3


def test_rules_11_count_every_name():
    harness = Harness(node("n1", cpu=100), *named(SINGLE, "ab"), rules=11)
    assert reported_size(harness) == 2
    assert is_refused(harness, SERIES)
    assert is_refused(harness, replace(SINGLE, name="c"))
    assert not is_refused(harness, replace(SINGLE, name="a", start_ms=2 * HOUR))
