"""`raftalloc what-if`: parsing steps and printing their outcomes."""

import json
from pathlib import Path

import pytest

from raftalloc.api.v1 import (
    allocator_pb2,
    events_pb2,
    quotas_pb2,
    simulation_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.cli.commands.simulation import whatif
from raftalloc.cli.output import Exit
from raftalloc.errors import Compacted, InvalidRequest

NOW_MS = 1_700_000_000_000
SCENARIO = """\
# What if the big node fails while the audit runs?
lose n1
submit cpu=4 memory=8 --agent auditor_01 --wait 10m -p critical   # an urgent request
quota auditor cpu=16 --parent compliance

advance 2h
"""


def test_steps_parse_like_their_commands():
    steps = whatif.parse_steps(
        [
            'submit cpu=4 memory=1.5 -a "a 1" --count 2 --gang --wait 10m -c zone=a,b',
            "renew 7 --extend 1h",
            "resize 7 cpu=2 memory=4",
            "release 7",
            "cancel 8",
            "reserve audit cpu=8 --start +1h --duration 2h --type auditor",
            "register n9 cpu=16 --gpu A100:2 -a zone=eu",
            "register llm --provider api_quota=1000",
            "cordon n1",
            "uncordon n1",
            "drain n1 --deadline +10m",
            "remove n1 --force",
            "lose n1",
            "return n1",
            "quota auditor cpu=0 --parent compliance --weight 2.5 --grace 5m --burst 2 --burst-for 1h",
            "queue --order fifo --ageing 30m",
            "advance 90s",
            "migrate 7 --to n2 --deadline 90s",
            "measure n1 cpu=62.5 memory=100",
            "rule auditor 'waits>5m: limit+20%, for=10m' --name busy",
        ],
        now_ms=NOW_MS,
    )
    step_types = (
        "allocate renew resize release cancel reserve register_node register_node cordon uncordon drain remove_node "
        "lose_node return_node change_quota set_queue advance_ms migrate measure_node adjust_quota"
    )
    assert [step.WhichOneof("what") for step in steps] == step_types.split()
    first = steps[0].allocate
    assert dict(first.resources) == {"cpu": 4_000, "memory": 1_536}
    assert (first.agent_id, first.count, first.gang, first.wait_ms) == ("a 1", 2, True, 600_000)
    assert dict(steps[2].resize.resources) == {"cpu": 2_000, "memory": 4_096}
    assert steps[1].renew.extension_ms == 3_600_000
    assert steps[5].reserve.start_ms == NOW_MS + 3_600_000
    assert list(steps[6].register_node.devices) == ["A100", "A100"]
    assert steps[10].drain.deadline_ms == NOW_MS + 600_000
    changed = steps[14].change_quota
    assert sorted(changed.given) == [
        "budgets",
        "burst",
        "burst_ms",
        "grace_ms",
        "limits",
        "parent",
        "weight",
    ]
    assert (dict(changed.node.limits), changed.node.weight) == ({"cpu": 0}, 2_500)
    assert (changed.node.allowance.grace_ms, changed.node.allowance.burst) == (300_000, 2_000)
    assert steps[15].set_queue.ageing_ms == 1_800_000
    assert steps[16].advance_ms == 90_000
    assert (steps[17].migrate.to_node_id, steps[17].migrate.grace_ms) == ("n2", 90_000)
    assert dict(steps[18].measure_node.shares) == {"cpu": 625, "memory": 1000}
    adjusted = steps[19].adjust_quota
    assert (adjusted.agent_type, adjusted.adjustment.name, adjusted.adjustment.by) == (
        "auditor",
        "busy",
        200,
    )
    verbs = (
        "submit renew resize release cancel reserve register cordon uncordon measure migrate drain remove lose return "
        "quota rule queue advance terminate trigger pool move prioritize"
    )
    assert set(whatif.STEP_NAMES) == set(verbs.split())


def test_terminate_and_reserve_steps_take_their_options():
    lines = [
        "terminate 7 --reason stuck",
        "reserve w cpu=1 --start +1h --duration 1h --priority critical",
    ]
    first, second = whatif.parse_steps(lines, now_ms=NOW_MS)
    assert (first.terminate.allocation_id, first.terminate.reason) == (7, "stuck")
    assert second.reserve.priority == types_pb2.PRIORITY_CRITICAL


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("frobnicate n1", "No such command"),
        ("submit", "Missing argument"),
        ("submit cpu=x", "not a decimal number"),
        ("submit cpu=1 --frob", "No such option"),
        ("release seven", "ID"),
        ("release 0", "ID"),
        ("lose n1 n2", "unexpected extra argument"),
        ("advance soon", "not a valid duration"),
        ('lose "n1', "quotation"),
        ("lose --help", "--help is not a step"),
    ],
)
def test_invalid_step_error_has_its_number(line: str, problem: str, capsys):
    with pytest.raises(InvalidRequest) as rejected:
        whatif.parse_steps(["advance 1h", "", line], now_ms=0)
    assert rejected.value.field.startswith("step 3")
    assert problem in rejected.value.problem
    assert rejected.value.remedy


def test_options_do_not_leak_between_steps():
    plain = ["submit cpu=1 --agent a", "register n1 cpu=1", "reserve w cpu=1 --standing"]
    options = ["--wait 1m -p high", "--gpu T4 -a zone=a", "--priority critical"]
    first = whatif.parse_steps(plain, now_ms=NOW_MS)
    lines = [*map(" ".join, zip(plain, options, strict=True)), *plain]
    assert whatif.parse_steps(lines, now_ms=NOW_MS)[3:] == first


def test_the_parser_is_not_built_for_each_step(monkeypatch):
    whatif.parse_steps(["advance 1s"], now_ms=0)
    monkeypatch.delattr(whatif, "build_program")
    assert len(whatif.parse_steps(["advance 1s"] * 3, now_ms=0)) == 3


def response() -> simulation_pb2.WhatIfResponse:
    grant = allocator_pb2.Granted(allocations=[types_pb2.Allocation(id=9, node_id="n2")])
    pending = allocator_pb2.Queued(
        request_id=10, position=2, why=types_pb2.Rejection(message="full")
    )
    outcome = simulation_pb2.WhatIfOutcome
    kind = usage_pb2.KindUtilization
    return simulation_pb2.WhatIfResponse(
        index=42,
        at_ms=NOW_MS,
        outcomes=[
            outcome(events=[events_pb2.Event(type="NodeStateChanged", node_id="n1")]),
            outcome(allocated=allocator_pb2.AllocateResponse(granted=grant)),
            outcome(rejected=types_pb2.Rejection(message="there is no quota compliance")),
            outcome(allocated=allocator_pb2.AllocateResponse(queued=pending), events_count=40),
        ],
        before=usage_pb2.UtilizationResponse(kinds=[kind(kind="cpu", used=1000, capacity=8000)]),
        after=usage_pb2.UtilizationResponse(kinds=[kind(kind="cpu", used=5000, capacity=8000)]),
        queue=[simulation_pb2.QueueChange(request_id=10, agent_id="b", position_after=2)],
    )


def test_scenario_file_shows_each_steps_outcome(fake_cluster, raftalloc, tmp_path: Path):
    file = tmp_path / "scenario.txt"
    file.write_text(SCENARIO)
    fake_cluster.respond("ListQuotas", quotas_pb2.ListQuotasResponse())
    fake_cluster.respond("WhatIf", response())
    result = raftalloc("what-if", "--file", str(file), "--index", "42")
    assert result.exit_code == Exit.OK, result.output
    request = fake_cluster.only_request("WhatIf")
    assert request.at_index == 42
    names = [step.WhichOneof("what") for step in request.steps]
    assert names == ["lose_node", "allocate", "change_quota", "advance_ms"]
    for words in (
        "1. lose n1",
        "NodeStateChanged n1",
        "granted 9 on n2",
        "rejected: there is no quota compliance",
        "request 10 queued at position 2: full",
        "40 more events",
        "+4",
    ):
        assert words in result.stdout, words


def test_steps_can_be_arguments_with_json_output(fake_cluster, raftalloc):
    fake_cluster.respond("WhatIf", response())
    result = raftalloc("what-if", "lose n1", "advance 1h", "--json")
    assert result.exit_code == Exit.OK, result.output
    assert json.loads(result.stdout)["index"] == 42
    assert len(fake_cluster.only_request("WhatIf").steps) == 2


def test_steps_are_counted_before_they_are_parsed(fake_cluster, raftalloc, tmp_path):
    path = tmp_path / "steps.txt"
    path.write_text("pool --frob\n  # a comment\n\n" * 1001)
    result = raftalloc("what-if", "--file", str(path))
    assert result.exit_code == Exit.USAGE
    assert "too many items (1001)" in result.stderr
    assert fake_cluster.calls == []
    path.write_text("frob\n  # a comment\n\n" * 1000)
    assert "No such command" in raftalloc("what-if", "--file", str(path)).stderr


def test_missing_file_is_a_usage_error(fake_cluster, raftalloc):
    result = raftalloc("what-if", "--file", "nowhere.txt")
    assert result.exit_code == Exit.USAGE
    assert "nowhere.txt" in result.stderr


def test_unquoted_step_error_suggests_quotes(fake_cluster, raftalloc):
    result = raftalloc("what-if", "submit", "cpu=1")
    assert result.exit_code == Exit.USAGE
    assert 'put each step in quotes: "submit cpu=1"' in result.stderr
    assert fake_cluster.calls == []


def test_compacted_index_error_names_the_oldest_available(fake_cluster, raftalloc):
    fake_cluster.respond("WhatIf", Compacted(5, 900))
    result = raftalloc("what-if", "advance 1m", "--index", "5")
    assert result.exit_code == Exit.FAILURE
    assert fake_cluster.only_request("WhatIf").at_index == 5
    assert "the oldest available index is 900" in result.stderr
    assert not result.stdout
