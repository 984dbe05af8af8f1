"""`raftalloc pool`, and pools in the other commands, against a real replica."""

import json
import re

import pytest

from raftalloc import ResourceRequest, Terms
from raftalloc.api.v1 import pools_pb2
from raftalloc.cli.output import Exit

BURST = "pool create burst cpu=8 memory=32 --gpu A100:2 -a zone=eu --max 10 --cooldown 5m"


@pytest.fixture
def work(replica):
    """The ID of another tenant's allocation on n1. n2 is empty, and pool `secure` has no nodes."""
    replica.register_node("n1", {"cpu": 8})
    allocation = replica.allocate_resources(ResourceRequest(agent_id="web_1", resources={"cpu": 4}))
    replica.register_node("n2", {"cpu": 8})
    replica.set_quota("audit", {"cpu": 8})
    replica.create_pool("secure", dedicated_to=["audit"])
    return allocation.id


def spec(result):
    return json.loads(result.stdout)["pool"]["spec"]


@pytest.mark.slow
def test_update_keeps_the_settings_that_it_does_not_name(cli):
    cli(f"{BURST} --policy spread --dedicated-to a,b --preference 3 --consolidate")
    assert spec(cli("pool update burst cpu=16 --min 2 --json")) == {
        "name": "burst",
        "policy": "SPREAD",
        "dedicated_to": ["a", "b"],
        "elastic": {
            "capacity": {"cpu": 16_000, "gpu": 2_000, "memory": 32_768},
            "devices": ["A100", "A100"],
            "attributes": {"zone": "eu"},
            "min_nodes": 2,
            "max_nodes": 10,
            "cooldown_ms": 300_000,
            "startup_timeout_ms": 600_000,
            "preference": 3,
            "consolidate": True,
        },
    }


@pytest.mark.slow
def test_update_clears_settings(cli):
    cli(f"{BURST} --policy spread --dedicated-to a")
    found = spec(
        cli(
            "pool update burst memory=0 --gpu none -a none --policy none --dedicated-to none --json"
        )
    )
    assert (found["policy"], found["dedicated_to"]) == ("", [])
    template = found["elastic"]
    assert (template["capacity"], template["devices"]) == ({"cpu": 8_000}, [])
    assert template["attributes"] == {}
    assert spec(cli("pool update burst --remove-template --json"))["elastic"] is None


def test_update_defines_a_pool_that_is_only_a_label(cli, replica):
    replica.register_node("n1", {"cpu": 8}, attributes={"pool": "old"})
    assert re.search(r"old +label +1 +0 +cpu=0/8", cli("pool list").stdout)
    cli("pool update old --policy best-fit")
    assert re.search(r"old +shared .* best_fit", cli("pool list").stdout)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("create x cpu=8", "--max: is required"),
        ("create x --max 3", "--max: applies only to an elastic pool"),
        ("create x -a zone=eu", "--attribute: applies only to an elastic pool"),
        ("create x cpu=8 --min 4 --max 3", "--min: 4 is above the maximum of 3"),
        ("create x cpu=8 --max 3 --cooldown 0", "--cooldown: must be greater than 0"),
        ("create x cpu=8 --max 3 --startup-timeout soon", "--startup-timeout: "),
        ("create x cpu=8 --max 3 -a pool=y", "--attribute pool: is set automatically"),
        ("create x --consolidate", "--consolidate: applies only to an elastic pool"),
        ("create x gpu=2 --max 3", "GPUs must be registered by model"),
        ("create x --policy nearest", "--policy: "),
        ("create x --dedicated-to ''", "--dedicated-to: is empty"),
        ("update x", "no setting to change"),
        ("move n1", "--to: is required"),
        ("move n1 --to ''", "--to: is required"),
        ("move n1 --to a --no-pool", "--to: cannot be combined with --no-pool"),
        ("move n1 --to a --deadline 5m", "--deadline: has no effect"),
        ("move n1 --to a --running drain --deadline 0", "--deadline: must be greater than 0"),
    ],
)
def test_bad_input_names_the_flag_and_changes_nothing(cli, replica, line, error):
    assert error in cli(f"pool {line}", Exit.USAGE).stderr
    assert replica.list_pools() == []


@pytest.mark.parametrize(
    "line",
    [
        "show secrue",
        "delete secrue",
        "update secrue --policy spread",
        "move n1 --to secrue",
        "move n1 --to secrue --dry-run",
    ],
)
def test_misspelled_pool_gets_a_suggestion(cli, work, line):
    assert 'did you mean "secure"?' in cli(f"pool {line}", Exit.FAILURE).stderr


def test_unknown_tenant_gets_a_warning(cli, work):
    result = cli("pool update secure --dedicated-to audti --json")
    assert json.loads(result.stdout)["unknown_quotas"] == ["audti"]
    assert re.search(r'warning: quota audti .*did you mean "audit"', result.stderr)


@pytest.mark.slow
def test_dry_run_shows_the_effects_and_changes_nothing(cli, replica, work):
    booked = replica.reserve_resources("w", "+1h", "1h", {"cpu": 2})
    assert booked.node_id == "n1"
    text = cli("pool move n1 --to secure --running drain --dry-run").stdout
    assert re.search(rf"{work} +web_1 +n1 +MIGRATING", text)
    assert f"ReservationMoved {booked.id} n2" in text
    outcome = json.loads(cli("pool move n1 --to secure --dry-run --json").stdout)
    assert outcome["moved"]["misplaced"][0]["status"] == "KEPT"
    assert replica.get_pool("secure").nodes_count == 0


@pytest.mark.slow
def test_move_shows_in_the_other_commands(cli, replica, work):
    before = replica.get_utilization_metrics().index
    assert "1 misplaced allocation" in cli("pool move n1 --to secure").stdout
    printed = cli("pool show secure").stdout
    assert re.search(rf"{work} +web_1 +n1 +KEPT", printed)
    assert "50.0 %" in printed
    assert re.search(r"n1 +node +READY +secure", cli("node list").stdout)
    assert re.search(r"secure +dedicated +0 ", cli(f"at pools --index {before}").stdout)
    assert "pool=web is ignored" in cli("node register n1 -a pool=web").stderr
    assert cli("node register n2 -a pool=web").stderr == ""
    assert "still has 1 node" in cli("pool delete secure", Exit.FAILURE).stderr
    cli("pool move n1 --no-pool")
    cli("pool delete secure")
    events = cli("events read").stdout
    assert "secure: dedicated to audit" in events
    assert "n1 from no pool to pool secure" in events
    assert "n1 from pool secure to no pool" in events


def test_explain_names_the_move_that_preempts(cli, work):
    cli("pool move n1 n2 --to secure --running preempt")
    assert "n1 preempting misplaced work" in cli("events read").stdout
    text = cli(f"explain {work}", Exit.FAILURE).stdout
    assert f"Preempting {work} on n1, because of a pool move" in text
    assert "pool secure is dedicated to other quotas (POOL_DEDICATED)" in text
    assert "feasible" not in text
    text = cli("explain cpu=1 -a web_2", Exit.FAILURE).stdout
    assert "2 by dedicated" in text
    assert "pools that are dedicated to other quotas (POOL_DEDICATED)" in text


@pytest.mark.slow
def test_elastic_pool_shows_its_orders(cli, replica):
    cli(BURST)
    text = cli("explain cpu=1 --pool burst", Exit.FAILURE).stdout
    assert re.search(r"cause: .*elastic pool burst can add a node.* \(AWAITING_NODE\)", text)
    cli("pool update burst --min 1")
    assert "due to be scaled" in cli("pool show burst").stdout
    scaled = replica.run(replica.client.pools.scale_pool(pools_pb2.ScalePoolRequest(name="burst")))
    (node_id,) = scaled.ordered_node_ids
    printed = cli("pool show burst").stdout
    assert "1 desired, 0 ready, 1 ordered" in printed
    assert re.search(f"{node_id} +ORDERED", printed)
    assert f"{node_id} ordered for pool burst, must register by" in cli("events read").stdout


def test_show_and_explain_say_why_a_pool_is_not_growing(cli, replica):
    cli("pool create p memory=32 --min 2 --max 3 --startup-timeout 10h --consolidate")
    pools = replica.client.pools
    first, second = replica.run(
        pools.scale_pool(pools_pb2.ScalePoolRequest(name="p"))
    ).ordered_node_ids
    replica.register_node(first, {"memory": 31})
    replica.run(pools.abandon_order(pools_pb2.AbandonOrderRequest(node_id=second)))
    for result in (cli("pool show p"), cli("explain memory=32", Exit.FAILURE)):
        text = " ".join(result.stdout.split())
        assert "is backing off after 1 failed attempt" in text
        assert "memory=31 instead of 32" in text
    assert replica.get_pool("p").elastic.retry_at
    cli("pool update p --no-consolidate")
    elastic = replica.get_pool("p").elastic
    assert (elastic.retry_at, elastic.consolidate, len(elastic.notes)) == (None, False, 1)


def test_list_shows_reserved_amounts(cli, replica):
    replica.register_node("n1", {"cpu": 8}, attributes={"pool": "p"})
    cli("reservation create base cpu=8 --standing")
    assert "cpu=0/8 (8 reserved)" in cli("pool list").stdout


@pytest.mark.slow
def test_what_if_steps_change_pools_and_move_nodes(cli, replica, work):
    steps = "'pool secure --policy spread' 'pool new cpu=4 --max 2' 'pool new --min 1'"
    text = cli(f"what-if {steps} 'move n1 --to secure --running preempt' 'advance 1h'").stdout
    assert "secure: dedicated to audit, policy spread" in text
    assert "new: shared, 1 to 2 nodes of cpu=4" in text
    assert re.search(rf"{work} +web_1 +n1 +PREEMPTING", text)
    assert "1 -> 0 live" in text
    assert [pool.name for pool in replica.list_pools()] == ["secure"]
    assert "step 1 (pool): --max" in cli("what-if 'pool x cpu=1'", Exit.USAGE).stderr


def test_pool_name_stays_text(cli, replica):
    replica.register_node("n1", {"cpu": 8}, attributes={"pool": "[red]{x}"})
    replica.allocate_resources(
        ResourceRequest(agent_id="a", resources={"cpu": 1}, terms=Terms(pool="[red]{x}"))
    )
    assert "[red]{x}" in cli("pool list").stdout
    assert "[red]{x}" in cli("pool update '[red]{x}' --policy spread").stdout
