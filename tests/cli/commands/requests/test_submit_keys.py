"""`submit --key` succeeds only while its grant is live."""

import json
from unittest.mock import AsyncMock

import pytest

from raftalloc.client.stubs.notices import NoticesService
from raftalloc.errors import Forbidden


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


def test_a_role_without_view_gets_the_stored_reply_of_a_dequeued_request(cli, replica, monkeypatch):
    replica.register_node("n", {"cpu": 1})
    line = "submit cpu=1 -a job --wait 1m --key k"
    with replica.acquire(cpu=1):
        cli(line, 7)
    monkeypatch.setattr(NoticesService, "wait_for_grant", AsyncMock(side_effect=Forbidden("view")))
    assert "earlier request with this key" in cli(line, 7).output


def test_a_repeat_follows_a_migration(cli, replica):
    replica.register_node("a", {"cpu": 1})
    line = "submit cpu=1 -a job --key k --json"
    original = granted_id(cli(line))
    replica.register_node("b", {"cpu": 1})
    cli("node drain a --deadline 1h")
    cli(f"allocation release {original}")
    (replacement,) = json.loads(cli("allocation list --json").stdout)["allocations"]
    assert granted_id(cli(line)) == replacement["id"] != original


def test_a_repeat_fails_once_the_lease_has_expired(cli, replica):
    replica.register_node("n", {"cpu": 1})
    line = "submit cpu=1 -a job --lease 1s --key k"
    cli(line)
    cli("submit cpu=1 -a other --wait 1m --follow")
    assert "has already ended: LEASE_EXPIRED" in cli(line, 1).stderr


def test_follow_fails_if_an_early_member_has_ended(cli, replica):
    replica.register_node("n", {"cpu": 1})
    result = cli("submit cpu=1 -a job --count 2 --duration 1s --wait 1m --follow", 1)
    assert "of 2 members are live" in result.stderr
