"""Every example in the help of an option or argument works."""

import re
import shlex
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict
from redis.connection import parse_url

from raftalloc.cli.arguments import parse_resources
from raftalloc.cli.output import Exit
from raftalloc.cli.registry import load_all

TIME = "2026-12-01T09:00:00Z"
RULE = "'waits>5m, fleet<70%: nominal+20%, for=10m'"
TERMS = [
    *("label:app=web", "tolerate:gpu=yes", "spread:zone:app=web", "near:rack:app=db"),
    *("away:rack:app=db", "'else:gpu=2;T4'", "scorer:fgd=2", "min:3", "layout:pack:zone"),
]
EXAMPLES = {
    "node register box {}": ["cpu=16 memory=64"],
    "node register box --gpu {}": ["A100:4"],
    "node register db {}=1 --provider": ["db_connections", "api_quota"],
    "node register box --unset {}": ["capacity.cpu"],
    "node heartbeat box --measure {}": ["cpu=62.5"],
    "pool create batch {} --max 1": ["cpu=8 memory=32"],
    "pool update batch --gpu {}": ["A100:2"],
    "price set {}": ["cpu=0.04 gpu:a100=3.5 openai:input_tokens=2.5"],
    "price set --currency {}": ["USD"],
    "price set --timezone {}": ["Europe/Berlin"],
    "price set cpu=1 --effective {}": ["2027-02-01"],
    "limit set {} requests=1/s": ["openai"],
    "limit set openai {}": ["requests=600/min", "requests=none/day", "concurrency=none"],
    "limit set openai requests=900/day --burst {}": ["requests=500/day"],
    "limit explain openai {}": ["tokens=1200"],
    "quota set team {}": ["api_quota=10000/day"],
    "quota set team --budget {}": [
        *("gpu=100h/month", "api_quota=50000/day", "cost=500/month", "tokens.openai=20000000/day")
    ],
    "quota set team --budget cost=9/{}": ["5h"],
    "quota set team --workflow-budget {}": ["cost=5"],
    "quota set team --weight {}": ["2", "0.5"],
    "quota set team --default-duration {}": ["1h"],
    "quota set team --grace {}": ["5m"],
    "quota set team gpu=8 --nominal gpu=4 --burst-for 1m --burst {}": ["1.5"],
    "quota set team --models {}": ["'gpt-5*,claude-*'"],
    "quota set fresh --adjustment {}": ["busy='waits>5m: weight+20%, for=10m'"],
    "quota adjust team --reason test -- {}": ["cost=-32", "gpu=2h"],
    "quota rule add team busy {}": [RULE],
    "quota rule add team busy '{}: nominal+20%'": ["waiting>100", "fleet.gpu>90%"],
    "quota rule add team busy 'waits>5m: {}'": ["limit.gpu+2"],
    "quota rule add team busy 'waits>5m: limit+20%, {}'": [
        "for=10m",
        "cooldown=1h",
        "bound.gpu=16",
    ],
    "quota rule try team 'waits>5m: limit+20%' --since {}": ["24h", "4711"],
    "queue set --grace {}": ["30s"],
    "queue set --ageing {}": ["30m"],
    "queue set --half-life {}": ["7d"],
    "run {}": ["cpu=2 gpu=1 -- python train.py"],
    "submit {}": ["cpu=4 memory=8 api_quota=1000"],
    "submit cpu=1 --constraint {}": ["zone=a,b", "'zone notin (c)'", "'generation>=3'", "nvme"],
    "submit gpu=1 --count 4 --gang --term {}": TERMS,
    "submit cpu=1 --agent {}": ["risk", "risk_eu_west"],
    "submit cpu=1 --agent crawler{}": ["_01"],
    "allocation renew 1 --extend {}": ["30m"],
    "allocation resize 1 {}": ["cpu=4 memory=8"],
    "explain --event {}": ["4711/2", "4711"],
    "at allocations --time {}": [TIME, "-2h"],
    "reservation create flow {} --start +1h --duration 1h": ["cpu=8 memory=16 gpu=1"],
    "reservation create flow cpu=1 --duration 1h --start {}": ["+10m", "now", "earliest"],
    "reservation create flow cpu=1 --start +1h --duration {}": ["2h"],
    "reservation create flow cpu=1 --duration 1h --cron {}": ['"0 9 * * 1-5"'],
    "reservation create flow cpu=1 --duration 1h --cron @daily --timezone {}": ["Europe/Berlin"],
    "reservation create flow cpu=1 --start +1h --duration 1h -c {}": ["zone=a,b", "'generation>3'"],
    "reservation update 1 --start {}": ["+2h", "now"],
    "usage report --month {}": ["2026-11", "this", "last"],
    "events read --type {}": ["Granted", "Queued", "Ended"],
    "events history --agent a --since {}": ["24h", TIME],
    "what-if {}": ['"submit cpu=4 -a a_1" "advance 2h"'],
    "backup one.backup --prune {}": ["'*.backup'"],
    "node drain box --start +1h --duration {}": ["4h"],
    "node drain box --deadline {}": ["10m"],
}
"""Command lines, each with the examples that fill it. Later ones use what earlier ones have set."""
PARSED_ALONE = {
    "postgresql://user@host/database": conninfo_to_dict,
    "redis://host:6379/0": parse_url,
    "disk=100": lambda text: parse_resources([text]),
}
"""Examples of commands that run until they are stopped."""
RATES = "cpu = 0.04"
NO_EXAMPLES = ("a load balancer's", "a container", "cluster.toml")


def help_texts(group):
    for command in group.values():
        yield from (getattr(each, "help", None) or "" for each in command.params)
        yield from help_texts(getattr(command, "commands", {}))


def test_the_list_has_the_examples_of_the_help():
    texts = set(help_texts(load_all()))
    listed = {each.strip("'") for examples in EXAMPLES.values() for each in examples}
    listed |= {*PARSED_ALONE, RATES, *NO_EXAMPLES}
    assert [each for each in listed if not any(each in text for text in texts)] == []
    for text in texts:
        for match in re.finditer(r"(such as|as in|:(?= ['\"]| \w+=)) ['`]?", text):
            assert text[match.end() :].startswith(tuple(listed)), text


@pytest.mark.parametrize(("text", "parse"), PARSED_ALONE.items())
def test_an_example_of_a_service_parses(text, parse):
    assert parse(text)


@pytest.mark.slow
def test_no_example_is_invalid(replica, raftalloc):
    Path("rates.toml").write_text(f"[rates]\n{RATES}\n")
    lines = [line.format(each) for line, examples in EXAMPLES.items() for each in examples]
    failures = []
    for line in [*lines, "usage report --rates rates.toml"]:
        result = raftalloc(*shlex.split(line))
        # An example need not fit this fleet, and its IDs and times need not exist in this log.
        is_rejected = result.exit_code == Exit.FAILURE and "remedy" in result.output
        is_outside_log = re.match(r"error (event_index|at_index|at_time\w*|--time):", result.output)
        if not (result.exit_code == Exit.OK or is_rejected or is_outside_log):
            failures.append(f"{line}\n{result.output}")
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize("name", ["a", "gpu-busy"])
def test_name_of_an_adjustment_need_not_be_a_resource_kind(cli, name):
    cli(f"quota set team --adjustment '{name}=waits>5m: weight+20%, for=10m'")
    assert f"adjustment {name}: waits>5m: weight+20%, for=10m" in cli("quota show team").stdout


@pytest.mark.parametrize("separator", [",", ", ", " "])
def test_one_adjustment_argument_may_hold_several_rules(cli, separator):
    rules = "busy=waits>5m: weight+20%, cooldown=1h, bound.weight=4", "calm=waiting<1: weight-10%"
    cli(f"quota set team --adjustment '{separator.join(rules)}'")
    shown = cli("quota show team").stdout
    assert "adjustment busy: waits>5m: weight+20%, cooldown=1h, bound.weight=4" in shown
    assert "adjustment calm: waiting<1: weight-10%" in shown


def test_a_misspelt_option_of_an_adjustment_is_named(cli):
    line = "quota set team --adjustment 'busy=waits>5m: weight+20%, cooldwn=1h'"
    printed = cli(line, Exit.USAGE).output
    assert "--adjustment busy: unknown option 'cooldwn=1h'" in printed
    assert "cooldown=1h" in printed
