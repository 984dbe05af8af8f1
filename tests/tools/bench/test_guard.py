"""The hot paths stay within their baseline instruction counts."""

from functools import partial

import pytest

from raftalloc.client.rpc.members import is_endpoint
from tools.bench import guard

pytest.importorskip("numba")


@pytest.mark.slow
def test_hot_paths_have_not_grown():
    baselines = guard.baselines()
    result = guard.instruction_counts()
    assert result.keys() == baselines["instructions"].keys() == baselines["ratios"].keys()
    grown = guard.exceeded("instructions", result, guard.INSTRUCTIONS_FACTOR)
    assert not grown, "if the cost is justified, update the baselines: python -m tools.bench.guard"


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_a_grant_needs_no_more_work_in_the_leader_or_the_client():
    baselines = guard.baselines()["bytecodes"]
    result = guard.bytecode_counts()
    assert result.keys() == baselines.keys()
    assert all(result[name] > baseline / 2 for name, baseline in baselines.items()), (
        "work went uncounted"
    )
    grown = guard.exceeded("bytecodes", result, guard.BYTECODES_FACTOR)
    assert not grown, "if the cost is justified, update the baselines: python -m tools.bench.guard"


def test_instruction_count_is_repeatable_and_covers_only_the_package():
    def work(times: int) -> int:
        for _ in range(times):
            sorted(str(number) for number in range(10))
            is_endpoint("127.0.0.1:7001")
        return 1

    once, twice = (guard.instructions(partial(work, times)) for times in (1, 2))
    assert once > 20
    assert twice == 2 * once


def test_regression_report_names_path_and_baseline():
    baselines = guard.baselines()["instructions"]
    name, value = next(iter(baselines.items()))
    assert guard.exceeded("instructions", {name: value * 1.1}, 1.2) == []
    (problem,) = guard.exceeded("instructions", {name: value * 1.5}, 1.2)
    assert f"{value:g}" in problem
    assert name in problem
