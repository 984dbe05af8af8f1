"""`raftalloc admin check-config`. The chart's install test runs it against real replicas."""

import json
import re
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.cli.commands.cluster import config_check
from raftalloc.client.stubs.services import AdminService
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.errors import RaftallocError


@pytest.fixture
def check(cli, tmp_path, monkeypatch):
    def write(name, count, **sections):
        ports = {"grpc": 7000, "raft": 7100, "http": 7200}
        replicas = {
            f"n{n}": {key: f"127.0.0.1:{port + n}" for key, port in ports.items()}
            for n in range(1, count + 1)
        }
        values = {"cluster": {"id": "a"}, "replicas": replicas, **sections}
        (tmp_path / name).write_text(json.dumps(values))

    def run(*, current, members, new, code=0, **sections):
        async def list_replicas(_):
            if members is None:
                raise RaftallocError("no leader")
            found = [admin_pb2.Member(replica_id=f"n{n + 1}") for n in range(members)]
            return admin_pb2.ListReplicasResponse(members=found)

        monkeypatch.setattr(AdminService, "list_replicas", list_replicas)
        options = "--current current.json" if current else ""
        write("current.json", current, logging={"levle": "a typo that the new file repairs"})
        write("new.json", new, **sections)
        return " ".join(cli(f"admin check-config new.json {options}", code).output.split())

    return run


def test_the_membership_decides_and_not_the_current_file(check):
    assert "valid for the running cluster" in check(current=5, members=2, new=2)
    assert "valid for the running cluster" in check(current=3, members=3, new=5)
    assert "raftalloc replica remove n4" in check(current=3, members=4, new=3, code=2)


def test_replicas_that_must_still_be_added_are_named(check):
    printed = check(current=1, members=1, new=3)
    assert re.findall(r"(\w+) is not a member yet", printed) == ["n2", "n3"]


@pytest.mark.parametrize(("cluster_id", "named"), [("a", ["n2", "n3"]), ("another", [])])
def test_unadded_replicas_are_named_without_a_current_file(check, monkeypatch, cluster_id, named):
    leader = admin_pb2.StatusResponse(
        cluster_id=cluster_id, role="leader", replicas=[admin_pb2.Replica(replica_id="n1")]
    )
    statuses = {"n2": RaftallocError("down"), "n1": leader}
    monkeypatch.setattr(config_check, "fetch_statuses", AsyncMock(return_value=statuses))
    printed = check(current=0, members=1, new=3)
    assert re.findall(r"(\w+) is not a member yet", printed) == named


@pytest.mark.parametrize(("rules", "code"), [(PREVIOUS_RULES - 1, 2), (PREVIOUS_RULES, 0)])
def test_only_the_previous_release_may_be_rolled(check, monkeypatch, rules, code):
    status = admin_pb2.StatusResponse(replica_id="n2", version="0.0.1", rules_supported=rules)
    statuses = {"n1": RaftallocError("down"), "n2": status}
    monkeypatch.setattr(config_check, "fetch_statuses", AsyncMock(return_value=statuses))
    printed = check(current=3, members=3, new=3, code=code)
    remedies = r"0\.13\.0 package.*RULES=hold\. Otherwise, stop all replicas.*maintenance=true"
    assert bool(re.search(rf"n2 runs 0\.0\.1.*{remedies}", printed)) == bool(code)


def test_a_cluster_that_is_down_can_be_repaired_but_not_shrunk(check):
    assert "is valid" in check(current=3, members=None, new=3)
    assert "raftalloc replica remove n3" in check(current=3, members=None, new=2, code=2)


@pytest.mark.slow
def test_a_change_that_would_stop_every_replica_is_named(check):
    same = {"current": 3, "members": None, "new": 3, "code": 2}
    assert "cluster.id cannot change" in check(**same, cluster={"id": "b"})
    assert "key file" in check(**same, encryption={"key_file": "missing"})
    assert "cpus" in check(**same, limits={"teams": {"a": {"cpus": "many"}}})
