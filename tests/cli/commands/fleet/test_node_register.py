"""`raftalloc node register` against an embedded replica, alone and together with discovery."""

import json
import os

import pytest

from raftalloc.cli.output import Exit

pytestmark = pytest.mark.slow


def register(cli, arguments):
    return json.loads(cli(f"node register box {arguments} --json").stdout)["node"]


def test_update_keeps_omitted_values_and_none_clears_them(cli):
    before = register(cli, "cpu=16 memory=64 --gpu T4 -a zone=a --taint gpu=yes --heartbeat")
    assert not before["static"]
    capacity = {"cpu": 4000, "memory": 65_536, "gpu": 1000}
    assert register(cli, "cpu=4") == before | {"capacity": capacity}
    assert register(cli, "-a rack=1")["attributes"] == {"rack": "1"}
    cleared = {"capacity": {"cpu": 4000}, "devices": [], "attributes": {}, "static": True}
    assert register(cli, "memory=0 --gpu none -a none --static") == before | cleared
    cli("node register box cpu=0", Exit.USAGE)


def test_update_keeps_discovered_attributes(cli, replica):
    replica.start_resource_tracking(node_id="box", attributes={"rack": "1"})
    attributes = register(cli, "-a zone=eu")["attributes"]
    assert attributes.items() >= {("hostname", os.uname().nodename), ("rack", "1"), ("zone", "eu")}
    assert "overrides of discovery: attributes.rack, attributes.zone" in cli("node show box").stdout
    assert attributes.keys() - register(cli, "--unset attributes.zone")["attributes"] == {"zone"}
    assert attributes.keys() - register(cli, "-a none")["attributes"] == {"rack", "zone"}


def test_resource_tracking_leaves_the_node_in_its_dedicated_pool(cli, replica):
    cli("quota set audit cpu=8")
    cli("pool create secure --dedicated-to audit")
    register(cli, "cpu=1 -a pool=secure")
    replica.start_resource_tracking(node_id="box")
    assert "POOL_DEDICATED" in cli("submit cpu=1 -a other --json", Exit.FAILURE).output
    cli("submit cpu=1 -a audit")
    cli("submit cpu=0.1 -a audit", Exit.FAILURE)


def test_tables_round_amounts(cli):
    assert register(cli, "disk=103897Mi cpu=0.001")["capacity"]["disk"] == 103_897
    assert "cpu=0/0.001 disk=0/101.462" in cli("node list").stdout
    assert "101.462 " in cli("usage").stdout
