"""Encryption of a data directory: enabling it, rotating keys, wrong keys and crashes."""

import asyncio
import errno
import gc
import itertools
import json
import shutil
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from rocksdict import Options, Rdict
from typer.testing import CliRunner

from raftalloc import SyncResourceManager
from raftalloc.api.v1 import admin_pb2, allocator_pb2, fleet_pb2, quotas_pb2
from raftalloc.audit.archive import UNKNOWN_KEY, archive_key_ids
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from raftalloc.config import embedded_config
from raftalloc.errors import ConfigError, DataDirectoryError
from raftalloc.raft.offline import inspect_log
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.keyring import NO_ENCRYPTION, MissingKey
from raftalloc.server.embedded import open_embedded
from raftalloc.server.wiring.context import system_ports
from raftalloc.server.wiring.rekey import rekey
from raftalloc.storage.directory import mark_stopped, open_directory, read_stopped_index
from raftalloc.storage.key_usage import key_ids
from raftalloc.storage.rocks import RocksStore
from raftalloc.storage.rollups import rekey_rollups
from tests.keys import FIRST, MARK, SECOND, THIRD, file_contents, files_with_plaintext, joined
from tests.server.support.rollups import grants_in_rollups
from tools.simulation.disk import Killed
from tools.support.waiting import until

AGENT = f"{MARK}_1"


def key_file(directory, keyring):
    path = directory.with_name("keys")
    path.write_text(keyring.export())
    return str(path)


@asynccontextmanager
async def open_client(directory, keyring):
    path = key_file(directory, keyring) if keyring.is_enabled else ""
    archive = directory / "archive"  # Inside, so that every search covers it.
    variables = {
        "RAFTALLOC_ENCRYPTION_KEY_FILE": path,
        "RAFTALLOC_STORAGE_ARCHIVE_DIR": str(archive),
    }
    config = embedded_config(directory, variables)
    replica = await open_embedded(directory, config=config)
    try:
        async with Client(transport=replica.transport, timeout=60) as client:
            yield client
    finally:
        await replica.close()


async def allocate(client, count):
    request = allocator_pb2.AllocateRequest(
        agent_id=AGENT, agent_type=MARK, workflow_id=f"{MARK}-job", resources={"cpu": 1}
    )
    for _ in range(count):
        assert (await client.allocator.allocate(request)).HasField("granted")


async def populate(directory, keyring):
    """Leave 9 live allocations, two snapshots, events after the newer one, rollups and an archive."""
    open_directory(
        SystemDisk(), str(directory), cluster_id="embedded", replica_id="local", keyring=keyring
    ).close()
    (directory / "archive").mkdir()
    async with open_client(directory, keyring) as client:
        node = fleet_pb2.RegisterNodeRequest(node_id=MARK, capacity={"cpu": 1000}, static=True)
        await client.fleet.register_node(node)
        await client.quotas.set_quota(
            quotas_pb2.SetQuotaRequest(agent_type=MARK, limits={"cpu": 500})
        )
        for _ in range(2):
            await allocate(client, 3)
            await client.admin.snapshot()
        await allocate(client, 3)
        assert await grants_in_rollups(client) == 9
        await until(lambda: list(directory.glob("archive/*.archive")))


@pytest.fixture(scope="module")
def templates(tmp_path_factory):
    root = tmp_path_factory.mktemp("templates")
    asyncio.run(populate(root / "plain", NO_ENCRYPTION))
    asyncio.run(populate(root / "encrypted", FIRST))
    return root


@pytest.fixture
def plain(templates, tmp_path):
    return Path(shutil.copytree(templates / "plain", tmp_path / "plain"))


@pytest.fixture
def encrypted(templates, tmp_path):
    return Path(shutil.copytree(templates / "encrypted", tmp_path / "encrypted"))


async def start(directory, keyring):
    async with open_client(directory, keyring) as client:
        while UNKNOWN_KEY in (status := await client.admin.status()).archive_key_ids:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        return status


def test_new_encrypted_directory_shows_no_name(plain, encrypted):
    found = {name.partition("/")[0] for name in files_with_plaintext(plain)}
    assert found == {"raft", "events", "rollups", "archive"}, "the search works"
    assert files_with_plaintext(encrypted) == []
    assert json.loads((plain / "identity.json").read_text()) == {
        "format": 1,
        "cluster_id": "embedded",
        "replica_id": "local",
    }
    assert json.loads((encrypted / "identity.json").read_text())["format"] == 2


@pytest.mark.slow
def test_restart_with_a_new_key_leaves_no_plaintext_and_no_need_for_the_old_key(plain, run):
    mark_stopped(SystemDisk(), str(plain), index=10_000, reason=f"KeyError: {AGENT}")
    unfinished = f"archive/{next(plain.glob('archive/*')).name}.tmp".replace("local.0", "local.1")
    for name in (unfinished, "stopped.json.tmp", "raft/incoming.tmp", f"raft/{9:020d}.wal.tmp"):
        (plain / name).write_text(AGENT)
    shutil.copytree(next((plain / "events/snapshots").iterdir()), plain / "events/snapshots/snap-1")
    for keyring in (FIRST, joined(SECOND, FIRST), SECOND):
        status = run(start(plain, keyring))
        assert (status.allocations_live, status.encryption_key_id) == (9, keyring.active_id)
        assert files_with_plaintext(plain) == []
        assert key_ids(plain) == archive_key_ids(plain / "archive") == {keyring.active_id}
    old_prefix = FIRST.seal(b"", b"")[:8]
    assert [path for path, content in file_contents(plain).items() if old_prefix in content] == []
    assert read_stopped_index(SystemDisk(), str(plain)) == 10_000


@pytest.mark.slow
def test_manager_reads_history_and_past_states_after_a_rotation(encrypted, monkeypatch):
    monkeypatch.setenv("RAFTALLOC_ENCRYPTION_KEY_ENV", "RAFTALLOC_ENCRYPTION_KEYS")
    monkeypatch.setenv("RAFTALLOC_ENCRYPTION_KEYS", joined(SECOND, FIRST).export())
    with SyncResourceManager(data_dir=str(encrypted), timeout=60) as manager:
        assert len(manager.get_allocation_history(agent_id=AGENT)) == 9
        assert manager.run(grants_in_rollups(manager.client)) == 9
        index = manager.run(manager.client.admin.status()).snapshot_index
        request = admin_pb2.ReadStateRequest(at_index=index)
        assert MARK.encode() in manager.run(manager.client.admin.read_state(request)).part
    assert files_with_plaintext(encrypted) == []


@pytest.mark.parametrize("keyring", [NO_ENCRYPTION, SECOND, joined(SECOND, THIRD)], ids=repr)
def test_missing_or_wrong_key_is_rejected_and_touches_nothing(encrypted, run, keyring):
    def snapshot():
        paths = (encrypted, *encrypted.rglob("*"))
        return file_contents(encrypted), {path: path.stat().st_mtime_ns for path in paths}

    before = snapshot()
    with pytest.raises(MissingKey, match=f"{encrypted}: encrypted with key {FIRST.active_id}"):
        run(start(encrypted, keyring))
    assert snapshot() == before


def test_unreadable_key_file_creates_no_directory(tmp_path, run):
    config = embedded_config(tmp_path, {"RAFTALLOC_ENCRYPTION_KEY_FILE": str(tmp_path / "none")})
    with pytest.raises(ConfigError, match="the key file cannot be read"):
        run(open_embedded(tmp_path / "data", config=config))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("part", ["raft", "events/db", "events/snapshots"])
def test_unencrypted_files_put_into_an_encrypted_directory_are_rejected(
    plain, encrypted, run, part
):
    shutil.rmtree(encrypted / part)
    shutil.copytree(plain / part, encrypted / part)
    with pytest.raises(DataDirectoryError, match=r"not encrypted|key is none"):
        run(start(encrypted, FIRST))


def test_snapshot_of_another_cluster_with_the_same_key_is_rejected(encrypted, run):
    async def plant():
        store = RocksStore(
            SystemDisk(), f"{encrypted}/events", keyring=FIRST, cluster_id="embedded"
        )
        index, state, manifest = await store.load_snapshot()
        shutil.rmtree(encrypted / "events/snapshots")
        await store.save_snapshot(index, state, manifest.replace(b"embedded", b"another"))
        await store.close()

    run(plant())
    with pytest.raises(DataDirectoryError, match="belongs to cluster 'another'"):
        run(start(encrypted, FIRST))


def test_moved_block_stops_recovery_and_rotation(encrypted, run):
    database = Rdict(f"{encrypted}/events/db", Options(raw_mode=True))
    *_, previous, last = (key for key in database.keys() if key.startswith(b"b"))  # noqa: SIM118
    database[last] = database[previous]
    database.close()
    for keyring in (FIRST, joined(SECOND, FIRST)):
        with pytest.raises(
            DataDirectoryError, match=f"damaged at index {int.from_bytes(last[1:])}"
        ):
            run(start(encrypted, keyring))
    assert key_ids(encrypted) == {FIRST.active_id}


def test_log_whose_last_batches_were_erased_is_rejected(encrypted, run):
    offsets = {}
    inspect_log(
        f"{encrypted}/raft",
        lambda record: offsets.setdefault((record.kind, record.a), record),
        keyring=FIRST,
    )
    cut = offsets["entry", 6]
    segment = Path(cut.segment)
    segment.write_bytes(segment.read_bytes()[: cut.offset])
    with pytest.raises(DataDirectoryError, match="the Raft log ends at index 5"):
        run(start(encrypted, FIRST))


class Interrupted:
    """Wraps a disk, and calls `before` ahead of each operation that changes it."""

    CHANGES = ("write", "make_directory", "remove_tree", "create", "rename", "sync_directory")

    def __init__(self, disk, before):
        self._disk, self._before = disk, before

    def __getattr__(self, name):
        if name in self.CHANGES:
            self._before()
        return getattr(self._disk, name)


async def rewrite(directory, keyring, step=-1, fault=None):
    """Rewrite the directory, calling `fault` at a step. Return whether that step was reached."""
    steps = itertools.count()

    def before():
        if next(steps) == step:
            fault()

    ports = system_ports()
    ports = replace(
        ports, disk=Interrupted(ports.disk, before), log_disk=Interrupted(ports.log_disk, before)
    )
    data = open_directory(
        SystemDisk(), str(directory), cluster_id="embedded", replica_id="local", keyring=keyring
    )
    try:
        with suppress(Killed):
            await rekey(data, ports, 1 << 20)
            rekey_rollups(data.path, keyring)
    finally:
        data.close()
    return next(steps) > step


async def stored(directory, keyring):
    """Return everything that the log and the event store hold."""
    records = []
    summary = inspect_log(f"{directory}/raft", records.append, keyring=keyring)
    entries = [(each.a, each.b, each.payload) for each in records if each.kind == "entry"]
    store = RocksStore(SystemDisk(), f"{directory}/events", keyring=keyring, cluster_id="embedded")
    try:
        events = await store.read(0, 1000), await store.find(f"agent/{AGENT}", 1000, 1000)
        snapshots = await store.snapshots(), await store.load_snapshot()
        return summary.term, summary.vote, entries, events, snapshots
    finally:
        await store.close()


def die():
    raise Killed


def fill_disk():
    raise OSError(errno.ENOSPC, "No space left on device")


async def finish(directory, keyring, expected):
    await rewrite(directory, keyring)
    assert await stored(directory, keyring) == expected
    assert [
        name for name in files_with_plaintext(directory) if not name.startswith("archive")
    ] == []
    assert list(directory.rglob("rekey-*")) == []
    shutil.rmtree(directory)


@pytest.mark.slow
def test_crash_at_any_step_of_a_rewrite_loses_nothing(plain, tmp_path, run):
    expected, directory = run(stored(plain, NO_ENCRYPTION)), tmp_path / "copy"
    for step in itertools.count():
        shutil.copytree(plain, directory)
        if not run(rewrite(directory, FIRST, step, die)):
            break
        # On odd steps, the operator has rotated the key before the next start.
        run(finish(directory, joined(SECOND, FIRST) if step % 2 else FIRST, expected))
    assert step > 25


@pytest.mark.heavy
def test_power_cut_at_any_step_of_a_rewrite_loses_nothing(plain, power_disk, run):
    expected, directory = run(stored(plain, NO_ENCRYPTION)), power_disk.mount / "data"

    def cut():
        power_disk.cut()
        raise Killed

    for step in itertools.count():
        shutil.copytree(plain, directory)
        power_disk.unmount()
        power_disk.restore()
        was_cut = True
        with suppress(Exception):  # Closing the stores fails too.
            was_cut = run(rewrite(directory, FIRST, step, cut))
        if not was_cut:
            power_disk.cut()
        gc.collect()
        power_disk.unmount()
        power_disk.restore()
        run(finish(directory, FIRST, expected))
        if not was_cut:
            break
    assert step > 25


def test_full_disk_leaves_the_directory_usable_without_a_key(plain, run):
    with pytest.raises(DataDirectoryError, match=r"No space left.*no data was lost"):
        run(rewrite(plain, FIRST, 10, fill_disk))
    assert key_ids(plain) == {""}
    assert run(start(plain, NO_ENCRYPTION)).allocations_live == 9


@pytest.mark.parametrize(
    "command_line",
    [
        "log verify",
        "log dump",
        "log skip --force --reason zqxjkvbw {} 5",
        "policy evaluate --directory",
    ],
)
def test_offline_tools_need_the_key(encrypted, command_line):
    arguments = (
        (command_line if "{}" in command_line else command_line + " {}").format(encrypted).split()
    )
    before = file_contents(encrypted)
    for options in ([], ["--key-file", key_file(encrypted, SECOND)]):
        rejected = CliRunner().invoke(app, arguments + options)
        assert rejected.exit_code not in (0, 1)
        assert f"encrypted with key {FIRST.active_id}" in rejected.output
    assert file_contents(encrypted) == before
    command = f"cat {key_file(encrypted, joined(SECOND, FIRST))}"
    result = CliRunner().invoke(app, [*arguments, "--key-command", command])
    assert result.exit_code == 0, result.output
    assert files_with_plaintext(encrypted) == []
