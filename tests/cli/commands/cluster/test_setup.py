"""`apply`, `diff` and `export config`, and named reservations from the command line."""

import json
from pathlib import Path

import pytest

from raftalloc import Rejected
from raftalloc.cli.output import Exit
from tests.server.setup.support import FLEET


@pytest.mark.slow
def test_every_change_is_shown_and_made_once(cli):
    Path("fleet.yaml").write_text(FLEET)
    assert "create reservations.audit/nightly" in cli("admin apply-config fleet.yaml").stdout
    Path("fleet.yaml").write_text(
        FLEET.replace("cpu: 16", "cpu: 24")
        .replace("true", "false")
        .replace(", attributes: {pool: secure}", "")
    )
    for line in ("diff -f fleet.yaml", "apply fleet.yaml --yes"):
        assert "skipped nodes, providers, pools" in cli(line).stderr
    expected = [
        "update queue",
        "    preemption: lower_priority -> none",
        "update nodes.box",
        "    cpu: 16 -> 24",
        "    attributes.pool: secure (removed)",
    ]
    assert cli("diff --all -f fleet.yaml").stdout.splitlines() == [
        *expected,
        "2 changes would be made",
    ]
    assert json.loads(cli("diff --all -f fleet.yaml --json").stdout)["changes"][1]["settings"][
        "cpu"
    ] == [16, 24]
    assert cli("apply --all -f fleet.yaml").stdout.splitlines() == [*expected, "2 changes made"]
    for options in ("", "--format toml", "--json"):
        Path("export").write_text(cli(f"export config {options}").stdout)
        assert cli("apply --all --prune -f export").stdout.startswith("no changes")
    assert "--all" in cli("apply --prune -f export", Exit.USAGE).stderr
    assert "pools" in json.loads(cli("export schema").stdout)["properties"]


@pytest.mark.slow
def test_a_rejection_names_the_reservation_and_its_remedy_works(cli, replica):
    cli("node register box cpu=32")
    cli("node register llm --provider api_quota=1000")
    cli("quota set policy cpu=8 api_quota=10000/day")
    request = {"cpu": 2, "api_quota": "1000/hour", "agent_id": "policy_1"}
    create = "reservation create w cpu=8 --name nightly --type policy --duration 2h"
    for _ in range(3):
        cli(f"{create} --cron '0 2 1 1 *' --start 2090-01-01")
    series = replica.get_reservation("nightly")
    assert [bool(each.reservation_id) for each in series.occurrences] == [True]
    with pytest.raises(Rejected, match=r"\(nightly\) holds this quota from 2090") as caught:
        replica.acquire(**request)
    assert "`duration`" in caught.value.remedy
    replica.acquire(**request, duration="1h").release()
    cli("submit cpu=2 -a policy_2 --reservation nightly --wait 2d", Exit.QUEUED)
    assert "policy_2" in cli("queue list").stdout

    cli(f"{create} --start earliest")
    assert replica.get_reservation("policy/nightly").id == series.id
    assert "policy_2" in cli("allocation list").stdout
    with pytest.raises(Rejected) as caught:
        replica.acquire(**request)
    assert 'reservation="nightly"' in caught.value.remedy
    with replica.acquire(**request, reservation="nightly"):
        assert "cpu=4" in cli("reservation show nightly").stdout
    assert "named nightly" in cli("events read --type ReservationDefined").stdout
    cli("reservation cancel nightly")
    assert "nightly" in cli("explain cpu=1 --reservation nightly", Exit.FAILURE).stdout


@pytest.mark.parametrize(
    "text",
    [
        'currency: USD\nrates: {"gpu:a100": 3.5, "openai:input_tokens": 2.5, disk: 0.073/month}',
        '[rates]\ncurrency = "USD"\n"gpu:a100" = 3.5\n"openai:input_tokens" = 2.5\ndisk = "0.876/year"',
    ],
)
def test_a_rates_file_has_the_names_of_price_set(cli, text):
    Path("rates").write_text(text)
    cli("price set --rates rates")
    from_file = cli("price list").stdout
    cli("price set gpu:a100=3.5 openai:input_tokens=2.5 disk=0.0001 --currency USD")
    assert cli("price list").stdout == from_file
