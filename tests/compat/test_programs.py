"""Users' programs give the same results as in the two latest releases, apart from `DIFFERENCES`.

The runs on those releases are heavy tests, so the campaign makes them. Each prints the differences that it confirms.
"""

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from raftalloc import ResourceManager, SyncResourceManager, __version__
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.config import load_config
from tests.compat.user import WORKING_TREE, User
from tests.marks import heavy_after_first, release_source
from tests.server.support.lossy_proxy import LossyProxy
from tools.support import releases
from tools.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HELD_THEN_RELEASED = [1, 0]
FORMS = {
    "acquire_block": HELD_THEN_RELEASED,
    "acquire_handle": HELD_THEN_RELEASED,
    "acquire_request": HELD_THEN_RELEASED,
    "acquire_nested": "Rejected",
    "acquire_duplicate_key": "Rejected",
    "acquire_reentered": HELD_THEN_RELEASED,
    "acquire_shared_with_thread": HELD_THEN_RELEASED,
    "acquire_reused": "InvalidRequest",
    "acquire_reused_async": "InvalidRequest",
    "acquire_reused_unawaited": "InvalidRequest",
    "acquire_async_block": HELD_THEN_RELEASED,
    "acquire_until_close": HELD_THEN_RELEASED,
    "acquire_cancel_on_loss": "AllocationLost",
    "acquire_on_notice": True,
    "client_patched": "LookupError",
    "client_patched_blocking": "LookupError",
    "client_overridden": "LookupError",
    "requires_function": HELD_THEN_RELEASED,
    "requires_coroutine": HELD_THEN_RELEASED,
    "requires_context_manager": HELD_THEN_RELEASED,
    "requires_async_context_manager": HELD_THEN_RELEASED,
    "requires_iterator": HELD_THEN_RELEASED,
    "requires_two_iterators": "Rejected",
    "requires_stream": HELD_THEN_RELEASED,
    "requires_file": 0,
    "requires_bare_futures": "Rejected",
    "requires_tasks": "in turn",
    "requires_task_arguments": [[0], [], []],
    "requires_cloudpickle": [4, 9],
    "requires_joblib": [0, 1, 4, 9],
}
HEAVY_FORMS = {
    "acquire_retry_after_death": False,
    "status_script": "unchanged",
    "resume_late": 1,
    "requires_long_future": "in turn",
    "requires_future_without_wait": "Rejected",
    "requires_dask": [0, 1, 4, 9],
}
ALLOCATORS = {
    "endpoints": "cluster",
    "cluster file": "cluster",
    "settings of the cluster": "cluster",
    "other settings": "embedded",
    "data_dir": "embedded",
    "environment": "cluster",
    "started here": "cluster",
    "started in a parent": "cluster",
    "started elsewhere": "cluster",
    "saved connection": "cluster",
    "no cluster": "embedded",
    "blank embedded data": "cluster",
    "used embedded data": "embedded",
}

_IGNORED_CLIENT = (1, "the methods ignored the program's own `client`")
_WITHOUT_GRANT = {
    "requires_two_iterators": ([["1", "1"]], "the first iterator continued without its grant"),
    "requires_bare_futures": ([True, True], "the first future lost its grant to the next call"),
}
DIFFERENCES = {
    "0.10.0": {
        **_WITHOUT_GRANT,
        "status_script": ("renewed", "listing renewed a lease at once if that was due"),
        "client_patched": _IGNORED_CLIENT,
        "client_patched_blocking": _IGNORED_CLIENT,
        "client_overridden": _IGNORED_CLIENT,
        "hold_short_lease": ("LEASE_EXPIRED", "the client waited 12 seconds for a hung replica"),
    },
    "0.11.0": _WITHOUT_GRANT,
}
"""By release and program, the result in that release and its reason."""


@pytest.fixture(
    scope="module", params=heavy_after_first([WORKING_TREE, *list(releases.RELEASES)[-2:]])
)
def owner(request, tmp_path_factory):
    """A user who has started a cluster in the current directory."""
    version = request.param
    source = releases.ROOT if version == WORKING_TREE else release_source(version)
    user = User(
        version, source, tmp_path_factory.mktemp("home"), tmp_path_factory.mktemp("project")
    )
    (user.directory / "settings.yaml").write_text("queue: {backfill_depth: 2}")
    try:
        user.command("up --detach --any-ports -n 1 --config settings.yaml")
        with SyncResourceManager(config_path=user.directory / "local/group.toml") as manager:
            manager.register_node("box", {"cpu": 1}, attributes={"hostname": os.uname().nodename})
        yield user
    finally:
        user.command("down")


@pytest.fixture
def config(owner):
    return load_config(owner.directory / "local/group.toml")


@pytest.fixture
def compare(owner, capsys):
    def check(results, expected):
        known = DIFFERENCES.get(owner.version, {})
        differences = {name: known[name] for name in expected if name in known}
        assert results == expected | {name: result for name, (result, _) in differences.items()}
        with capsys.disabled():
            for name, (result, reason) in differences.items():
                print(
                    f"\n{name}: {result} in {owner.version}, now {expected[name]}; {reason}", end=""
                )

    return check


@pytest.mark.parametrize("forms", heavy_after_first([FORMS, HEAVY_FORMS]), ids=["quick", "long"])
def test_forms_of_acquire_and_requires(owner, config, compare, forms):
    version, *results = replace(owner, endpoints=",".join(config.endpoints())).run(
        "version", *forms
    )
    assert version == (__version__ if owner.version == WORKING_TREE else owner.version)
    compare(dict(zip(forms, results, strict=True)), forms)


@pytest.mark.heavy
@pytest.mark.timeout(400)
def test_ways_to_find_the_allocator(owner, config, compare, tmp_path):
    def elsewhere(name, **changes):
        return replace(owner, directory=tmp_path / name, **changes)

    (tmp_path / "other.yaml").write_text("nodes: {box: {cpu: 1}}")
    invited = elsewhere("invited", home=tmp_path / "invited-home")
    owner.command(f"invite ana --role agent --output {tmp_path}/ana.invite")
    invited.command(f"connect {tmp_path}/ana.invite")
    elsewhere("used", home=tmp_path / "new-home").run("register_provider")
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
    }
    compare(results, ALLOCATORS)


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
def test_replica_that_hangs_after_a_restart(owner, compare, tmp_path, run, free_ports):
    user = replace(owner, home=tmp_path / "home", directory=tmp_path / "project")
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
        holder = asyncio.create_task(asyncio.to_thread(program.run, "hold_short_lease"))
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
    compare({"hold_short_lease": result}, {"hold_short_lease": "held"})
