"""Every numeric option refuses a huge, negative or non-finite value with exit code 2."""

from inspect import unwrap
from typing import get_args, get_type_hints

import pytest
import typer

from raftalloc.agent import __main__ as agent
from raftalloc.cli.output import Exit
from raftalloc.cli.registry import load_all, walk
from raftalloc.server import main as daemon

HUGE = "9" * 23
BAD = [HUGE, "9" * 5_000, "1e400", "-1", "nan", "inf"]


def is_numeric(kind):
    return kind in (int, float) or any(map(is_numeric, get_args(kind)))


def numeric_parameters():
    for command in (each for loaded in load_all().values() for each in walk(loaded)):
        kinds = get_type_hints(unwrap(command.callback)) if command.params else {}
        for parameter in command.params:
            if is_numeric(kinds[parameter.name]):
                yield typer.Context(command), parameter


def accepts(context, parameter, value):
    is_list = parameter.multiple or parameter.nargs == -1
    try:
        parameter.handle_parse_result(context, {parameter.name: [value] if is_list else value}, [])
    except typer.BadParameter:
        return False
    return True


def is_meaningful(parameter, value):
    return (parameter.metavar, value) == ("DURATION", "inf") or (parameter.name, value) == (
        "seed",
        "-1",
    )


def test_negative_seed_is_still_accepted():
    seeds = [each for each in numeric_parameters() if each[1].name == "seed"]
    assert seeds
    assert all(accepts(context, parameter, "-1") for context, parameter in seeds)


def test_every_numeric_option_is_bounded():
    found = list(numeric_parameters())
    accepted = [
        (context.command.name, parameter.name, value[:23])
        for context, parameter in found
        for value in BAD
        if accepts(context, parameter, value) and not is_meaningful(parameter, value)
    ]
    assert len(found) > 200
    assert accepted == []


def test_every_numeric_default_is_in_range():
    for context, parameter in numeric_parameters():
        assert parameter.default is None or accepts(context, parameter, parameter.default)


@pytest.mark.parametrize(
    "line",
    [
        "submit cpu=1 --count {}",
        "submit cpu={}",
        "submit cpu=1 --lease {}",
        "submit cpu=1 --term min:{}",
        "explain -- {}",
        "explain --event 1/{}",
        "node register n cpu=1 --gpu A100:{}",
        "limit set l requests={}/s",
        "replay trace.csv --embedded --nodes uniform:{},cpu=1",
    ],
)
def test_number_within_text_is_bounded(fake_cluster, raftalloc, line):
    for value in BAD:
        assert raftalloc(*line.format(value).split()).exit_code == Exit.USAGE, value[:23]


@pytest.mark.parametrize(
    "line",
    ["quota set q --weight {}", "reservation show {}", "policy evaluate --order fifo --since {}"],
)
def test_huge_number_is_refused_after_a_lookup(cli, line):
    for value in BAD[:2]:
        cli(line.format(value), Exit.USAGE)


@pytest.mark.parametrize("entry_point", [agent, daemon])
def test_other_entry_points_leave_numbers_to_the_shared_parsers(entry_point):
    assert [each.dest for each in entry_point._build_parser()._actions if each.type] == []


def test_agent_refuses_a_bad_capacity():
    assert {agent.main(["--show", "--capacity", f"cpu={value}"]) for value in BAD} == {Exit.USAGE}
