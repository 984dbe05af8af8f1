"""Command lines in the style of kubectl and Nomad."""

import pytest

from raftalloc.api.v1.allocator_pb2 import AllocateResponse
from raftalloc.cli import aliases
from raftalloc.cli.registry import LazyCommandGroup, load
from raftalloc.core.model.rejections import Rejection, suggest_remedy


def expand(line):
    names = LazyCommandGroup().commands
    return " ".join(
        aliases.expand(line.split(), names, lambda name: getattr(load(name), "commands", ()))
    )


@pytest.mark.parametrize(
    ("typed", "canonical"),
    [
        ("help", "--help"),
        ("help node drain", "node drain --help"),
        ("version", "--version"),
        ("alloc list", "allocation list"),
        ("alloc status 7", "allocation show 7"),
        ("alloc stop 7", "allocation release 7"),
        ("node status", "node list"),
        ("node status --json", "node list --json"),
        ("node status box", "node show box"),
        ("node describe box", "node show box"),
        ("node delete box", "node remove box"),
        ("quota rm batch", "quota delete batch"),
        ("get nodes", "node list"),
        ("nodes", "node list"),
        ("nodes --help", "node --help"),
        ("quotas --json", "quota list --json"),
        ("providers", "node list --providers"),
        ("list", "allocation list"),
        ("get events", "events read"),
        ("describe node/box", "node show box"),
        ("delete reservation 3", "reservation cancel 3"),
        ("release 7", "allocation release 7"),
        ("drain box", "node drain box"),
        ("quota apply -f q.toml --yes", "quota apply q.toml --yes"),
        ("quota diff --filename=q.toml", "quota diff q.toml"),
        ("--json -e a:1 node list", "node list --json -e a:1"),
        ("--timeout=3 submit cpu=1", "submit --timeout=3 cpu=1"),
        ("-o json node show -- -x", "node show -o json -- -x"),
    ],
)
def test_aliases_expand(typed, canonical):
    assert expand(typed) == canonical


@pytest.mark.parametrize(
    "line",
    [
        "",
        "status",
        "usage status",
        "node show delete",
        "queue show",
        "submit cpu=1 -f",
        "get pods",
        "submit -- help -o json",
    ],
)
def test_other_command_lines_are_unchanged(line):
    assert expand(line) == line


def test_json_after_the_separator_is_not_an_option():
    assert aliases.wants_json(["status", "-o", "json"])
    assert not aliases.wants_json(["run", "--", "tool", "--json"])


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (
            "limit set postgres db_connections=10",
            "node register postgres --provider db_connections=10",
        ),
        (
            "pool create postgres db_connections=10",
            "node register postgres --provider db_connections=10",
        ),
        ("limit set mysql connections=5", "node register mysql --provider db_connections=5"),
        ("limit set openai max_connections=5", "limit set openai concurrency=5"),
        ("limit set research gpu=2", "quota set research gpu=2"),
    ],
)
def test_wrong_guess_names_the_right_command(fake_cluster, raftalloc, guess, advice):
    assert f"`raftalloc {advice}`" in raftalloc(*guess.split()).stderr


@pytest.mark.parametrize(
    ("guess", "advice"), [("budgets set a", "--budget"), ("provider add db", "--provider")]
)
def test_noun_without_a_command_names_the_right_one(raftalloc, guess, advice):
    result = raftalloc(*guess.split(), "--json")
    assert result.exit_code == 2
    assert advice in result.output


def test_advice_to_wait_names_the_flag(fake_cluster, raftalloc):
    remedy = suggest_remedy(Rejection("NO_CAPACITY"), may_wait=True)
    fake_cluster.respond(
        "Allocate", AllocateResponse(rejected={"code": "NO_CAPACITY", "remedy": remedy})
    )
    assert "`--wait 10m`" in raftalloc("submit", "cpu=1").stderr
