"""`submit --key` succeeds only while its grant is live."""

import json

import pytest


def granted_id(result):
    return json.loads(result.stdout)["granted"]["allocations"][0]["id"]


@pytest.mark.parametrize("follow", ["", "--follow"])
@pytest.mark.parametrize("has_queued", [False, True])
def test_a_repeat_fails_once_the_grant_has_ended(cli, replica, has_queued, follow):
    replica.register_node("n", {"cpu": 1})
    line = "submit cpu=1 -a job --wait 1m --key k"
    if has_queued:
        with replica.acquire(cpu=1):
            cli(line, 7)
            cli(line, 7)
    else:
        cli(line)
    cli(f"allocation terminate {granted_id(cli(f'{line} {follow} --json'))} --reason test")
    result = cli(f"{line} {follow}", 1)
    assert "has already ended: TERMINATED" in result.stderr
    assert not result.stdout


def test_a_repeat_follows_a_migration(cli, replica):
    replica.register_node("a", {"cpu": 1})
    line = "submit cpu=1 -a job --key k --json"
    original = granted_id(cli(line))
    replica.register_node("b", {"cpu": 1})
    cli("node drain a --deadline 1h")
    cli(f"allocation release {original}")
    (replacement,) = json.loads(cli("allocation list --json").stdout)["allocations"]
    assert granted_id(cli(line)) == replacement["id"] != original
