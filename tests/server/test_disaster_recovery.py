"""A cluster restored from a data directory keeps its contents and repeats no index, ID or token."""

import asyncio
import shutil
from contextlib import aclosing
from dataclasses import replace

import pytest

from raftalloc.api.v1 import admin_pb2, audit_pb2, events_pb2, rollups_pb2
from raftalloc.audit.archive import Archive, find_gaps
from raftalloc.config import embedded_config
from raftalloc.config.options import Encryption
from raftalloc.core.model.cluster.restores import BLIND_JUMP, JUMP_MIN
from raftalloc.errors import Compacted, ConfigError, DataDirectoryError, Rejected
from raftalloc.security.keyring import NO_ENCRYPTION, MissingKey
from raftalloc.server.offline_backup import back_up_directory
from raftalloc.storage.backups import read_backup
from tests.integrations.export.scenarios import (
    ShiftedClock,
    allocate,
    prune,
    read_log,
    register,
    release,
    replica,
    until,
)
from tests.keys import FIRST, MARK, SECOND, file_contents, files_with_plaintext
from tests.server.support.restore import restore_embedded

pytestmark = pytest.mark.slow


async def write_history(directory, config=None, hours_later=0):
    """Write on both sides of a snapshot, and return the allocations, the last of which is live."""
    async with replica(directory, hours_later, config) as client:
        await register(client)
        first = await allocate(client, f"{MARK}_1")
        await client.admin.snapshot()
        await release(client, first)
        last = await allocate(client, f"{MARK}_2")
        assert await count_grants(client) == 2
        return first, last


async def count_grants(client):
    request = rollups_pb2.RollupsRequest(measures=["grants"], from_ms=1)
    return sum(int(row.values[0]) for row in (await client.usage.rollups(request)).rows)


async def allocate_in(directory, config=None):
    async with replica(directory, config=config) as client:
        allocation = await allocate(client)
        status = await client.admin.status(admin_pb2.StatusRequest(with_digest=True))
        assert status.invariants == "ok"
        return allocation


def config_with(directory, **sections):
    return replace(embedded_config(directory), **sections)


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    directory = tmp_path_factory.mktemp("history") / "survivor"
    return directory, asyncio.run(write_history(directory))


@pytest.fixture
def survivor(history, tmp_path):
    return shutil.copytree(history[0], tmp_path / "survivor")


def test_everything_is_kept_and_the_source_is_untouched(run, tmp_path, history, survivor):
    def listing():
        return {each: each.stat().st_mtime_ns for each in (survivor, *survivor.rglob("*"))}

    async def read_events(directory):
        async with replica(directory) as client:
            return await read_log(client)

    before = file_contents(survivor), listing()
    result, restored = restore_embedded(survivor, tmp_path / "new")
    assert (file_contents(survivor), listing()) == before
    assert result.warnings == ()
    assert {each.name for each in restored.iterdir()} == {
        *(".gitignore", "identity.json", "lock", "raft", "events", "rollups")
    }
    old_events = [each for each in run(read_events(survivor)) if each.index <= result.index]

    async def scenario():
        async with replica(restored) as client:
            assert (await read_log(client))[: len(old_events)] == old_events
            await release(client, history[1][-1])
            new = await allocate(client)
            assert new.id > result.restore_index < new.fencing_token < 2**53
            assert await count_grants(client) == 3
            request = audit_pb2.AuditReadRequest(newest_first=True, page_size=1000)
            records = [
                each async for page in client.audit.read_pages(request) for each in page.records
            ]
            (record,) = (each for each in records if each.action == "Restore")
            assert (record.index, record.principal) == (result.restore_index, "system:restore")
            assert records[-1].index == old_events[0].index

    run(scenario())


def test_entries_that_only_the_raft_log_holds_are_applied(run, tmp_path, history, survivor):
    expected, _ = restore_embedded(survivor, tmp_path / "whole")
    shutil.rmtree(survivor / "events")
    result, _ = restore_embedded(survivor, tmp_path / "log")
    assert (result.index, result.content_digest) == (expected.index, expected.content_digest)
    assert result.blocks == expected.blocks


def test_events_alone_restore_with_a_warning(tmp_path, history, survivor):
    (segment,) = survivor.glob("raft/*.wal")
    segment.write_bytes(b"damaged" + segment.read_bytes()[7:])
    with pytest.raises(DataDirectoryError, match=f"{segment}.*without the damaged part"):
        restore_embedded(survivor, tmp_path / "new")
    assert [each.name for each in (tmp_path / "new").iterdir()] == ["cluster.toml"]
    shutil.rmtree(survivor / "raft")
    result, _ = restore_embedded(survivor, tmp_path / "new")
    assert result.index >= history[1][-1].index
    assert "no Raft log" in result.warnings[0]


def test_damaged_rollups_are_rebuilt(run, tmp_path, survivor):
    (survivor / "rollups/rollups-plain.db").write_bytes(b"damaged" * 1000)
    result, restored = restore_embedded(survivor, tmp_path / "new")
    assert "rollups are left out" in result.warnings[0]

    async def scenario():
        async with replica(restored) as client:
            assert await count_grants(client) == 2

    run(scenario())


def test_rollups_outlive_the_events_in_an_offline_backup(run, tmp_path, survivor):
    async def age():
        async with replica(survivor, hours_later=24 * 9) as client:
            await prune(client)

    run(age())
    backup = back_up_directory(survivor, tmp_path / "backup", NO_ENCRYPTION, NO_ENCRYPTION)
    assert "rollups" in {kind for kind, _ in read_backup(tmp_path / "backup")}
    result, restored = restore_embedded(tmp_path / "backup", tmp_path / "new")
    assert result.index == backup.index

    async def scenario():
        async with replica(restored) as client:
            assert not await read_log(client, "Granted")
            assert await count_grants(client) == 2

    run(scenario())


def test_repeated_restores_never_reuse_ids_tokens_or_indexes(run, tmp_path, history, survivor):
    issued, source = history[1][-1], survivor
    for name in ("first", "again", "of-a-restore"):
        _, restored = restore_embedded(
            source if name == "of-a-restore" else survivor, tmp_path / name
        )
        new = run(allocate_in(restored))
        assert new.id > issued.id + 100_000
        assert new.fencing_token > issued.fencing_token + 100_000
        assert new.index > issued.index + 100_000
        issued, source = new, restored


def test_clock_behind_an_earlier_restore_is_reported(run, tmp_path, survivor):
    ahead, restored = restore_embedded(survivor, tmp_path / "a", clock=ShiftedClock(24))
    result, restored = restore_embedded(restored, tmp_path / "b")
    assert "clock is behind" in result.warnings[0]
    assert run(allocate_in(restored)).fencing_token > ahead.restore_index + BLIND_JUMP


def test_lost_allocations_and_cursors_are_reported(run, tmp_path, history, survivor):
    result, restored = restore_embedded(survivor, tmp_path / "new")
    lost = run(allocate_in(survivor))

    async def first_event(client, from_index):
        request = events_pb2.WatchRequest(from_index=from_index)
        async with aclosing(client.events.watch(request)) as stream:
            return await anext(event async for each in stream for event in each.events)

    async def scenario():
        async with replica(restored) as client:
            for _ in range(10):
                await allocate(client)
            for allocation, code in (
                (lost, "UNKNOWN_ALLOCATION"),
                (history[1][0], "ALREADY_ENDED"),
            ):
                with pytest.raises(Rejected) as rejected:
                    await release(client, allocation)
                assert rejected.value.code == code
            for from_index in (result.index + 1, result.restore_index):
                assert (await first_event(client, from_index)).index == result.restore_index
            for from_index in (result.index + 2, lost.index + 1, lost.index + JUMP_MIN):
                with pytest.raises(Compacted, match="lost in a restore") as raised:
                    await first_event(client, from_index)
                assert raised.value.lowest_index == result.restore_index
                with pytest.raises(Compacted, match="lost in a restore"):
                    await client.events.read(events_pb2.ReadRequest(from_index=from_index))

    run(scenario())


def test_archive_files_with_lost_entries_are_set_aside(run, tmp_path, survivor):
    archive = Archive(tmp_path / "archive")
    archive.path.mkdir()
    storage = replace(embedded_config(survivor).storage, archive_dir=str(archive.path))

    async def archive_all(directory):
        async with replica(directory, config=config_with(directory, storage=storage)) as client:
            index = (await allocate(client)).index
            await client.admin.snapshot()
            await until(lambda: any(each.last >= index for each in archive.segments()))

    result, restored = restore_embedded(survivor, tmp_path / "new")
    run(archive_all(survivor))
    lost = [each for each in archive.segments() if each.last > result.index]
    run(archive_all(restored))
    assert Archive(archive.path / f"before-restore-{result.restore_index}").segments() == lost
    assert archive.segments()[0].after == 0
    assert find_gaps(archive.segments()) == []


def test_encrypted_directory_needs_its_key_and_stays_encrypted(run, tmp_path):
    def keyed(directory, name):
        return config_with(directory, encryption=Encryption(key_file=str(tmp_path / name)))

    for name, keyring in (("old.keys", FIRST), ("new.keys", SECOND)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(keyring.export())
    source, extra = tmp_path / "survivor", 'encryption.key_file = "../new.keys"\n'
    _, last = run(write_history(source, keyed(source, "old.keys")))
    with pytest.raises(MissingKey, match=FIRST.active_id):
        restore_embedded(source, tmp_path / "new", extra)
    result, restored = restore_embedded(source, tmp_path / "new", extra, source_keys=FIRST)
    assert (result.decrypted_directories, result.warnings) == ((), ())
    assert files_with_plaintext(restored) == []
    assert (restored / f"rollups/rollups-{SECOND.active_id}.db").exists()
    assert run(allocate_in(restored, keyed(restored, "new.keys"))).id > last.id
    with pytest.raises(ConfigError, match="--unencrypted"):
        restore_embedded(source, tmp_path / "plain", source_keys=FIRST)
    assert [each.name for each in (tmp_path / "plain").iterdir()] == ["cluster.toml"]
    result, restored = restore_embedded(
        source, tmp_path / "plain", source_keys=FIRST, may_decrypt=True
    )
    assert restored.stat().st_mode & 0o777 == 0o700
    assert (restored / ".gitignore").exists()
    assert result.decrypted_directories == (str(restored),)


def test_new_volume_is_accepted(run, tmp_path, survivor):
    (tmp_path / "new/local/lost+found").mkdir(parents=True)
    inode = (tmp_path / "new/local").stat().st_ino
    _, restored = restore_embedded(survivor, tmp_path / "new")
    assert restored.stat().st_ino == inode, "a mount point cannot be replaced"
    assert (restored / "lost+found").exists()
    run(allocate_in(restored))


def test_unusable_sources_are_rejected(run, tmp_path, survivor):
    def expect_error(source, problem, root=tmp_path / "new"):
        with pytest.raises(DataDirectoryError, match=problem):
            restore_embedded(source, root)
        assert not (root / "local").exists()

    async def while_running():
        async with replica(survivor):
            await asyncio.to_thread(expect_error, survivor, "stop that replica")

    run(while_running())
    expect_error(tmp_path / "missing", "no such file")
    expect_error(survivor / "raft", "not a replica's data directory")
    expect_error(survivor, "inside the source", survivor / "new")
    (tmp_path / "all").mkdir()
    moved = survivor.rename(tmp_path / "all/n1")
    expect_error(tmp_path / "all", f"use one of {moved}")
    (moved / "diverged.json").write_text("{}")
    expect_error(moved, "diverged")
