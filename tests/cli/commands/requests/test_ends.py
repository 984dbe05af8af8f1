"""The end that the CLI gives for work on a node or provider that goes out of service."""

import json
import re
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count

import pytest

from raftalloc import SyncResourceManager
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.cli import connection
from raftalloc.cli.output import Exit
from raftalloc.client.client import observe_calls
from raftalloc.runtime.system import SystemClock
from tests.single_replica import single_replica
from tools.support.waiting import WAIT_TIMEOUT_S

NOW = datetime.fromtimestamp(SystemClock().wall_ms() // 1000, UTC)
NUMBERS = count()
POLL_S = 0.2


def in_hours(hours):
    return f"{NOW + timedelta(hours=hours):%Y-%m-%dT%H:%M:%SZ}"


def printed(hours):
    return f"{NOW + timedelta(hours=hours):%Y-%m-%d %H:%M:%S}.000Z"


class Site:
    """A real replica and its command line."""

    def __init__(self, config_path, manager, raftalloc):
        self.config_path, self.manager, self.raftalloc = config_path, manager, raftalloc

    def cli(self, line, token="", exit_code=0):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTALLOC_TOKEN", token)
            result = self.raftalloc(*line.split(), "--config", str(self.config_path))
        assert result.exit_code == exit_code, result.output
        return result.stdout

    def end(self, line, token=""):
        rows = dict(re.findall(r"(?m)^(\S.*?) {2,}(.*?) *$", self.cli(line, token)))
        return rows.get("ends"), rows.get("cause of end")

    def add_node(self):
        name = f"n{next(NUMBERS)}"
        self.manager.register_node(name, {"cpu": 4}, attributes={"host": name})
        return name

    def submit(self, node, words="", token=""):
        line = f"submit cpu=1 {words} --lease 5m --constraint host={node} --json"
        return json.loads(self.cli(line, token))["granted"]["allocations"][0]

    def drain(self, node, hours):
        self.cli(f"node drain {node} --in-place --deadline {in_hours(hours)}")

    def book(self, node, hours):
        self.cli(f"node drain {node} --start {in_hours(hours)} --duration 30m")

    def token(self, principal, binding):
        self.cli(f"auth bind {principal} {binding}")
        return self.cli(f"auth token create {principal}").strip()


@pytest.fixture(scope="module")
def site(tmp_path_factory, raftalloc):
    with (
        single_replica(tmp_path_factory.mktemp("ends")) as cluster,
        SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager,
    ):
        yield Site(cluster.config.path, manager, raftalloc)


@pytest.fixture
def calls(monkeypatch):
    """The names of the methods that commands call."""
    names, open_client = [], connection.open_client

    def open_observed(options):
        client = open_client(options)
        observe_calls(client, lambda path: names.append(path.rpartition("/")[2]))
        return client

    monkeypatch.setattr(connection, "open_client", open_observed)
    return names


def assert_end(site, allocation_id, hours, cause, token=""):
    for words in ("show {}", "renew {}", "resize {} cpu=0.5"):
        end = site.end(f"allocation {words.format(allocation_id)}", token)
        assert end == (hours and printed(hours), cause), words
    listed = site.cli(f"allocation list --request {allocation_id}", token)
    assert re.findall(r"\S+ \S+\.000Z", listed) == ([printed(hours)] if hours else [])


@pytest.mark.parametrize(("action", "cause"), [(Site.drain, "drain"), (Site.book, "maintenance")])
def test_outage_is_the_end_without_a_read_of_nodes(site, calls, action, cause):
    node = site.add_node()
    allocation, elsewhere = site.submit(node), site.submit(site.add_node())
    action(site, node, 2)
    calls.clear()
    assert_end(site, allocation["id"], 2, f"{cause} of {node}")
    assert_end(site, elsewhere["id"], None, None)
    assert "ListNodes" not in calls
    site.cli(f"allocation release {allocation['id']}")
    assert (
        json.loads(site.cli(f"allocation show {allocation['id']} --json"))["allocation"]["outage"]
        is None
    )


def test_earliest_outage_of_any_supplier_is_the_end(site):
    node = site.add_node()
    site.manager.register_node("db", {"db_connections": 5}, provider=True)
    show = f"allocation show {site.submit(node, 'db_connections=1')['id']}"
    site.book(node, 5)
    site.book(node, 4)
    assert site.end(show) == (printed(4), f"maintenance of {node}")
    site.drain(node, 3)
    assert site.end(show) == (printed(3), f"drain of {node}")
    site.book("db", 2)
    assert site.end(show) == (printed(2), "maintenance of db")


def test_work_that_ends_in_time_has_no_cause_of_end(site):
    node = site.add_node()
    short, long = (site.submit(node, f"--duration {hours}h")["id"] for hours in (1, 6))
    own_end = site.end(f"allocation show {short}")
    site.drain(node, 3)
    assert site.end(f"allocation show {short}") == own_end
    assert site.end(f"allocation show {long}") == (printed(3), f"drain of {node}")


def test_drain_without_a_deadline_ends_nothing(site):
    node = site.add_node()
    allocation = site.submit(node)
    site.cli(f"node drain {node} --in-place")
    assert_end(site, allocation["id"], None, None)


def test_list_of_many_nodes_is_one_call_also_in_the_past(site, calls):
    nodes = [site.add_node() for _ in range(17)]
    for node in nodes:
        site.submit(node, "--workflow wide")
        site.drain(node, 7)
    index = json.loads(site.cli(f"node uncordon {nodes[0]} --json"))["index"]
    calls.clear()
    assert site.cli("allocation list --workflow wide").count(printed(7)) == 16
    assert calls == ["List"]
    assert site.cli(f"at --index {index - 1} allocations").count(printed(7)) == 17
    assert "ListNodes" not in calls


def test_tenant_learns_only_of_nodes_that_it_may_see(site):
    for quota in ("mine", "theirs"):
        site.cli(f"quota set {quota} cpu=8")
    token, node = site.token("tenant", "--role agent --quota mine"), site.add_node()
    allocation = site.submit(node, "--type mine", token)
    site.book(node, 2)
    assert_end(site, allocation["id"], 2, f"maintenance of {node}", token)
    site.cli("pool create private --dedicated-to theirs")
    index = json.loads(site.cli(f"pool move {node} --to private --json"))["index"]
    assert node not in site.cli("node list", token).split()
    for words in ("show", "renew"):
        assert site.end(f"allocation {words} {allocation['id']}", token) == (None, None)
    assert printed(2) not in site.cli("allocation list", token)
    assert printed(2) not in site.cli(f"at --index {index} allocations", token)
    assert printed(2) in site.cli(f"at --index {index - 1} allocations", token)


def test_role_without_view_learns_no_outage_and_records_no_denial(site):
    site.cli("auth role set allocating allocate")
    token, node = site.token("blind", "--role allocating"), site.add_node()
    allocation = site.submit(node, "--agent a", token)
    site.drain(node, 2)
    held = f"{allocation['id']} --token {allocation['fencing_token']} --agent a"
    assert site.end(f"allocation renew {held}", token) == (None, None)
    assert site.end(f"allocation resize {held} cpu=0.5", token) == (None, None)
    # Denials are logged in order, so this one shows that the log has caught up.
    site.cli("quota list", token, Exit.FORBIDDEN)
    read_denials = partial(site.cli, "audit log --kind denial --principal blind --json")
    for _ in range(int(WAIT_TIMEOUT_S / POLL_S)):
        if "Quotas/" in (denials := read_denials()):
            break
        time.sleep(POLL_S)
    assert re.findall(r'"action": ?"(\w+)/', denials) == ["Quotas"]


def serve_fleet(fake_cluster, size):
    """Serve nodes n0, n1 and so on. Return the list of the nodes that were sent."""
    sent = []

    def list_nodes(request):
        start = int(request.page_after[1:]) + 1 if request.page_after else 0
        stop = min(start + request.page_size, size)
        names = [request.node_id] if request.node_id else [f"n{n}" for n in range(start, stop)]
        sent.extend(names)
        return fleet_pb2.ListNodesResponse(
            nodes=[fleet_pb2.Node(node_id=name) for name in names],
            next_page_after="" if request.node_id or stop == size else names[-1],
        )

    fake_cluster.respond("ListNodes", list_nodes)
    return sent


@pytest.mark.parametrize(
    ("command", "numbers", "devices", "call_count", "nodes_read"),
    [
        ("allocation list", range(0, 3000, 30), [], 0, 0),
        ("allocation list", range(100), [0], 1, 1000),
        ("allocation list", range(0, 3000, 300), [0], 10, 10),
        ("at --time 2027-01-01T00:00Z allocations", range(10), [0], 1, 1000),
    ],
    ids=["no cards", "first page", "short list", "past"],
)
def test_list_reads_nodes_only_to_name_cards(
    fake_cluster, raftalloc, command, numbers, devices, call_count, nodes_read
):
    sent = serve_fleet(fake_cluster, 3000)
    allocations = [
        types_pb2.Allocation(id=n + 1, state="STATE_LIVE", node_id=f"n{n}", devices=devices)
        for n in numbers
    ]
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=allocations))
    assert raftalloc(*command.split()).exit_code == 0
    assert len(fake_cluster.requests("ListNodes")) == call_count
    assert len(sent) == nodes_read
