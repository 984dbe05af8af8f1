"""The options, schedule and figures of scripts/chaos, without a cluster."""

import itertools
import os
from dataclasses import fields

import pytest

from tools.chaos import soak
from tools.chaos.__main__ import main, parse
from tools.chaos.injection.planted_bugs import BUGS, locate
from tools.chaos.plan import Plan
from tools.chaos.report import Round, figures
from tools.support import namespaces


def test_partition_stands_for_its_three_forms():
    assert parse(["--faults", "kill,partition"]).faults == [
        "kill", "partition-both", "partition-one-way", "partition-peers",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--faults kill,flood", "'flood' is unknown"),
        ("--bugs typo", "'typo' is unknown"),
        ("--soak 0", "from 1 to 1440 minutes"),
        ("--soak nan", "from 1 to 1440 minutes"),
        ("--soak --faults mixed", "cannot inject kill-all"),
        ("--replicas 4", "invalid choice"),
    ],
)
def test_bad_arguments_are_named(arguments, message, capsys):
    with pytest.raises(SystemExit):
        parse(arguments.split())
    assert message in capsys.readouterr().err


@pytest.fixture
def without_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(namespaces, "unavailable_reason", namespaces.unavailable_reason.__wrapped__)


@pytest.mark.parametrize(("ci", "code", "faults"), [("", 0, [["kill"]]), ("true", 6, [])])
def test_without_root_faults_are_skipped_by_name_except_in_ci(
    without_root, monkeypatch, capsys, tmp_path, ci, code, faults
):
    injected = []

    async def run(plan, *_arguments):
        injected.append(plan.faults)

    monkeypatch.setenv("CI", ci)
    monkeypatch.setattr("tools.chaos.__main__.run", run)
    arguments = f"--faults kill,loss,disk-full --etcd off --directory {tmp_path}"
    assert (main(arguments.split()), injected) == (code, faults)
    output = capsys.readouterr().err
    assert "skipping loss: network namespaces need root" in output
    assert "skipping disk-full: mounting a file system for each replica needs root" in output


@pytest.mark.parametrize(
    ("faults", "rounds", "expected"),
    [
        ("kill pause", 3, "kill pause kill"),
        ("upgrade", 20, "upgrade " * 4),
        ("upgrade kill", 2, "upgrade kill " + "upgrade " * 3),
        ("upgrade kill", 14, "upgrade kill " * 4 + "kill " * 6),
    ],
)
def test_an_upgrade_is_always_completed_once(faults, rounds, expected):
    assert list(Plan(faults.split(), rounds, seed=1).schedule()) == expected.split()


def test_a_soak_ignores_the_number_of_rounds():
    schedule = Plan(["kill"], rounds=1, seed=1, soak_seconds=60).schedule()
    assert len(list(itertools.islice(schedule, 50))) == 50


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_patches_code_that_exists(name):
    for target, wrap in BUGS[name].patches.items():
        assert callable(wrap(getattr(*locate(target))))


def test_the_monthly_budget_is_divided_by_the_mean_downtime():
    result = figures([Round("kill", "n1", 100.0, downtime_ms=each) for each in (200.0, 600.0)])
    assert (result["downtime_mean_ms"], result["faults_per_month"]) == (400.0, 648)


def samples(seconds: int, grants_per_minute: int = 100_000, **series) -> list[soak.Sample]:
    """Return one sample a minute. Values are 100 unless given as functions of the minute."""
    constant = dict.fromkeys((each.name for each in fields(soak.Sample)), lambda _: 100)
    progress = {
        "seconds": lambda minute: 60 * minute,
        "grants": lambda minute: grants_per_minute * minute,
    }
    return [
        soak.Sample(
            **{name: value(minute) for name, value in (constant | progress | series).items()}
        )
        for minute in range(seconds // 60)
    ]


def problems(result: list[soak.Sample]) -> list[str]:
    return [each.message.split()[0] for each in soak.find_violations(soak.summarize(result))]


@pytest.mark.parametrize("name", soak.GROWTH_MAX)
def test_a_soak_fails_on_growth_but_not_on_warming_up(name):
    assert problems(samples(2700, **{name: lambda minute: min(minute, 20)})) == []
    assert problems(samples(2700, **{name: lambda minute: 1.1**minute})) == [name]


def test_a_soak_fails_below_its_rate_unless_it_is_too_short_to_judge():
    assert problems(samples(2700, 80_000)) == ["only"]
    assert problems(samples(600, 80_000)) == []


def test_disk_use_of_events_is_measured_before_retention_begins():
    result = samples(
        2400, events_mb=lambda minute: 9 * min(minute, 10), rollups_mb=lambda minute: minute
    )
    summary = soak.summarize(result)
    assert summary["events_mb_per_million_grants"] == 90
    assert summary["rollups_mb_per_million_grants"] == 10
