"""Users' programs give their stated results, and the same ones as in the previous release.

The programs are in `programs/`, and the wanted differences and known faults in `programs/differences.py`. Each runs
alone, and again beside `programs/neighbour.py`. That second run and the runs on the release are heavy tests.
`scripts/compare-programs` runs them all.
"""

import asyncio
import os
import signal
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

from raftalloc import ResourceManager, SyncResourceManager, __version__
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config import load_config
from tests.compat.programs import neighbour
from tests.compat.programs.differences import BESIDE, KNOWN_FAULTS, check, compare
from tests.compat.user import VERSIONS, WORKING_TREE, User, source_of
from tests.server.support.lossy_proxy import LossyProxy
from tools.support.releases import LATEST_RELEASE, ROOT, extract
from tools.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SUBJECTS = (
    "acquire",
    "losses",
    "requires",
    "web",
    "placement",
    "llm",
    "workers",
    "budgets",
    "prices",
    "setup_files",
    "jobs",
    "proxy",
    "workstation",
    "cards",
)
ALLOCATORS = {
    "endpoints": "cluster",
    "cluster file": "cluster",
    "settings of the cluster": "cluster",
    "other settings": "ConfigError",
    "data_dir": "embedded",
    "environment": "cluster",
    "started here": "cluster",
    "started in a parent": "cluster",
    "started elsewhere": "cluster",
    "saved connection": "cluster",
    "no cluster": "embedded",
    "blank embedded data": "cluster",
    "used embedded data": "ConfigError",
    "work from elsewhere": "ran",
}


def find_groups():
    """Yield the stated results of each subject's programs, in groups: quick, heavy, and beside the neighbour."""
    for subject in SUBJECTS:
        members = vars(import_module(f"tests.compat.programs.{subject}"))
        statements = {
            f"{subject}.{name}": member.statement
            for name, member in members.items()
            if hasattr(member, "statement")
        }
        if quick := {name: each.result for name, each in statements.items() if not each.heavy}:
            yield pytest.param(quick, id=subject)
        if long := {name: each.result for name, each in statements.items() if each.heavy}:
            yield pytest.param(long, id=f"{subject}-long", marks=pytest.mark.heavy)
        if second := {
            name + BESIDE: each.result for name, each in statements.items() if not each.only_alone
        }:
            yield pytest.param(second, id=f"{subject}-neighbour", marks=pytest.mark.heavy)


GROUPS = list(find_groups())
each_group = pytest.mark.parametrize("stated", GROUPS)
each_version = pytest.mark.parametrize("version", VERSIONS)


def read_config(owner):
    return load_config(owner.directory / "local/group.toml")


@pytest.fixture(scope="module")
def owner_of(tmp_path_factory):
    """`owner_of(version)` returns a user who has started that version's cluster in the current directory.

    The runs beside the neighbour have a cluster of their own, because programs leave keys and budgets behind.
    """

    def start(version, *, has_neighbour=False):
        return start_once(version, has_neighbour)

    @cache
    def start_once(version, has_neighbour):
        source_of(version)  # Skips the test if the release is missing.
        home, directory, scratch = map(tmp_path_factory.mktemp, ("home", "project", "examples"))
        examples = ROOT if version == WORKING_TREE else extract(version, scratch, path="examples")
        variables = {
            "HOLD": f"{examples}/examples/hold.sh",
            neighbour.VARIABLE: "1" if has_neighbour else "",
        }
        user = User(version, home, directory, variables=variables)
        (directory / "settings.yaml").write_text("queue: {backfill_depth: 2}")
        stack.callback(user.command, "down")
        user.command("up --detach --any-ports -n 1 --config settings.yaml")
        with SyncResourceManager(config_path=read_config(user).path) as manager:
            manager.register_node("box", {"cpu": 1}, attributes={"hostname": os.uname().nodename})
        return user

    with ExitStack() as stack:
        yield start


@pytest.fixture(scope="module")
def results_of(owner_of, program):
    """`results_of(version, *names)` runs programs, once for all tests."""

    @cache
    def run(version, *names):
        if names[0].startswith("proxy."):
            program("curl")
            program("jq")
        owner = owner_of(version, has_neighbour=names[0].endswith(BESIDE))
        user = replace(owner, endpoints=",".join(read_config(owner).endpoints()))
        programs = [name.removesuffix(BESIDE) for name in names]
        imported, *results = user.run("connections.version", *programs)
        assert imported == (__version__ if version == WORKING_TREE else version)
        return dict(zip(names, results, strict=True))

    return run


@pytest.mark.timeout(400)
@each_group
def test_programs_give_their_stated_results(stated, results_of, capsys):
    check(WORKING_TREE, results_of(WORKING_TREE, *stated), stated, capsys)


@pytest.mark.heavy
@pytest.mark.timeout(400)
@each_group
def test_programs_give_the_results_of_the_previous_release(stated, results_of, capsys):
    compare(results_of(LATEST_RELEASE, *stated), results_of(WORKING_TREE, *stated), capsys)


def test_comparison_prints_a_wanted_difference(capfd):
    compare({"job": 75}, {"job": 69}, mock.MagicMock(), {"job": (75, "a reason")})
    assert f"job: 75 in {LATEST_RELEASE}, now 69; wanted: a reason" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("previous", "wanted"),
    [(75, {}), (1, {"job": (75, "a reason")}), (69, {"job": (69, "a reason")})],
    ids=["unlisted", "another result", "stale entry"],
)
def test_comparison_fails_unless_the_list_is_exact(previous, wanted, capsys):
    with pytest.raises(pytest.fail.Exception, match=f"job: {previous} in .*, now 69"):
        compare({"job": previous}, {"job": 69}, capsys, wanted)


@pytest.mark.parametrize(("result", "message"), [(0, "is fixed"), (1, "its known fault gives 75")])
def test_known_fault_must_give_its_listed_result(result, message, capsys):
    known = {"job": (75, "a fault")}
    check(WORKING_TREE, {"job": 75}, {"job": 0}, capsys, known)
    with pytest.raises(pytest.fail.Exception, match=message):
        check(WORKING_TREE, {"job": result}, {"job": 0}, capsys, known)


def test_entry_for_the_second_run_does_not_cover_the_first(capsys):
    known = {f"job{BESIDE}": (75, "a fault")}
    check(WORKING_TREE, {f"job{BESIDE}": 75}, {f"job{BESIDE}": 0}, capsys, known)
    with pytest.raises(pytest.fail.Exception, match="should give 0"):
        check(WORKING_TREE, {"job": 75}, {"job": 0}, capsys, known)


def test_each_known_fault_names_a_program():
    assert KNOWN_FAULTS.keys() <= {name for group in GROUPS for name in group.values[0]}


@pytest.mark.heavy
@pytest.mark.timeout(400)
@each_version
def test_ways_to_find_the_allocator(version, owner_of, tmp_path, capsys):
    owner = owner_of(version)
    config = read_config(owner)

    def elsewhere(name, **changes):
        return replace(owner, directory=tmp_path / name, **changes)

    (tmp_path / "other.yaml").write_text("nodes: {box: {cpu: 1}}")
    invited = elsewhere("invited", home=tmp_path / "invited-home")
    owner.command(f"invite ana --role agent --output {tmp_path}/ana.invite")
    invited.command(f"connect {tmp_path}/ana.invite")
    elsewhere("used", home=tmp_path / "new-home").run("connections.register_provider")
    owner.command("limit set crm requests=10/s")
    certificates = Path(config.tls_files("client").ca).parent
    results = {
        "endpoints": elsewhere("endpoints").allocator(
            endpoints=config.endpoints(), tls=certificates
        ),
        "cluster file": elsewhere("file").allocator(config_path=config.path),
        "settings of the cluster": owner.allocator(config_path="settings.yaml"),
        "other settings": owner.allocator(config_path=tmp_path / "other.yaml"),
        "data_dir": owner.allocator(data_dir="data"),
        "environment": replace(owner, endpoints=",".join(config.endpoints())).allocator(),
        "started here": owner.allocator(),
        "started in a parent": replace(owner, directory=owner.directory / "src").allocator(),
        "started elsewhere": elsewhere("elsewhere").allocator(),
        "saved connection": invited.allocator(),
        "no cluster": elsewhere("blank", home=tmp_path / "new-home").allocator(),
        "blank embedded data": elsewhere("blank").allocator(),
        "used embedded data": elsewhere("used").allocator(),
        "work from elsewhere": elsewhere("elsewhere").run("connections.acquire_and_limit")[0],
    }
    check(version, results, ALLOCATORS, capsys)


def create_cluster_with_token_ports(directory, ports):
    path = Path(LocalCluster.create(directory, any_ports=True).config.path)
    text = path.read_text()
    for number, port in enumerate(ports, 1):
        header = f"[replicas.n{number}]\n"
        text = text.replace(header, f'{header}token_grpc = "127.0.0.1:{port}"\n')
    path.write_text(text)
    return LocalCluster.from_config(directory, path)


class Outage:
    """Stops replicas behind proxies that close their ports. Unlike a restart, this takes a known time."""

    def __init__(self, cluster, ports):
        self._cluster = cluster
        self._ports = dict(zip(cluster.replica_ids, ports, strict=True))
        self._proxies = {}
        self.endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)

    async def begin(self):
        for replica_id in self._cluster.replica_ids:
            self._cluster.signal(replica_id, signal.SIGSTOP)
        while self._proxies:
            await self._proxies.popitem()[1].close()

    async def end(self, *replica_ids):
        for replica_id in replica_ids:
            self._cluster.signal(replica_id, signal.SIGCONT)
            port = self._cluster.config.replica(replica_id).token_grpc.port
            proxy = self._proxies[replica_id] = LossyProxy(None, port)
            proxy.losses = None
            await proxy.start(self._ports[replica_id])


async def hang_after_restart(cluster, outage):
    """All replicas go away. One returns, accepts connections for a while and hangs. Then the others return."""
    first, *others = cluster.replica_ids
    await asyncio.sleep(2.5)  # The first renewal is almost due.
    await outage.begin()
    await asyncio.sleep(2.5)
    # As after a restart, it must know no leader, or it would leave a renewal in another's socket.
    cluster.signal(first, signal.SIGCONT)
    await asyncio.sleep(1.5)
    await outage.end(first)
    await asyncio.sleep(2.5)
    cluster.signal(first, signal.SIGSTOP)
    await outage.end(*others)
    await asyncio.sleep(15)


@pytest.mark.heavy
@pytest.mark.timeout(300)
@each_version
def test_replica_that_hangs_after_a_restart(version, tmp_path, run, free_ports, capsys):
    source_of(version)  # Skips the test if the release is missing.
    user = User(version, tmp_path / "home", tmp_path / "project")
    cluster = create_cluster_with_token_ports(tmp_path / "local", free_ports(3))
    outage = Outage(cluster, free_ports(3))

    async def scenario():
        cluster.start()
        await cluster.wait_leader()
        await outage.end(*cluster.replica_ids)
        async with ResourceManager(config_path=cluster.config.path) as admin:
            await admin.register_node("box", {"cpu": 1})
            await admin.bind_role("crawler", "agent")
            token = await admin.issue_token("crawler")
        variables = {"RAFTALLOC_TOKEN": token.secret, "RAFTALLOC_TLS_CA": cluster.tls.ca}
        program = replace(user, endpoints=outage.endpoints, variables=variables)
        holder = asyncio.create_task(asyncio.to_thread(program.run, "connections.hold_short_lease"))
        try:
            await until(lambda: (user.directory / "holding").exists() or holder.done())
            await hang_after_restart(cluster, outage)
        finally:
            (user.directory / "done").touch()
            await asyncio.wait([holder])
            await outage.begin()
        return holder.result()

    try:
        (result,) = run(scenario())
    finally:
        run(cluster.stop(seconds=0))
    check(version, {"hold_short_lease": result}, {"hold_short_lease": "held"}, capsys)
