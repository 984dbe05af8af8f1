"""Retention deletes only archived blocks, and the archive can be read and verified."""

import errno
import io
import logging
import threading
from dataclasses import replace

import msgpack
import pytest

from raftalloc.audit.archive import Archive, merge_replicas
from raftalloc.audit.chain import BrokenTrail
from raftalloc.audit.checkpoints import Trust
from raftalloc.audit.verification import verify_export
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import SetQuota
from raftalloc.runtime import system
from raftalloc.security.keyring import NO_ENCRYPTION, MissingKey
from raftalloc.service.fsm import archiver
from raftalloc.service.reads.audit import AuditTrail
from raftalloc.service.reads.audit_blocks import BlockSource
from tests.audit.support import FastClock, issuer_of, open_log, recompute_chain
from tests.keys import FIRST, MARK, SECOND, files_with_plaintext, joined
from tools.support.certificates import Authority
from tools.support.waiting import until


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("tls"), "g")


async def churn(log, rounds=3, by="alice"):
    for _ in range(rounds):
        for _ in range(5):
            log.add(SetQuota(MARK, "", (("cpu", log.engine.index),)), by=by)
        await log.snapshot()


async def fill(archive, files=None, by="alice"):
    async with open_log(files, archive) as log:
        await churn(log, by=by)
        return await log.lowest()


@pytest.mark.parametrize("keyring", [NO_ENCRYPTION, FIRST], ids=["plain", "encrypted"])
def test_deleted_events_are_read_and_exported_from_the_archive(run, tmp_path, authority, keyring):
    archive, trust = Archive(tmp_path, keyring), Trust(authority.ca.certificate)

    async def scenario():
        async with open_log(authority.replica("n1"), archive) as log:
            await churn(log)
            assert await log.lowest() > 10
            assert len(await log.read()) == 16
            return await log.export(), log.engine.chain.hex()

    data, chain = run(scenario())
    exported, archived = (
        verify_export(io.BytesIO(data), trust),
        archive.verify(archive.segments(), trust),
    )
    assert (exported.count, exported.log_chain, exported.complete_from) == (16, chain, "")
    assert (archived.count, archived.log_chain, archived.signers) == (16, chain, ["n1"])
    assert bool(files_with_plaintext(tmp_path)) != keyring.is_enabled


@pytest.mark.parametrize("trouble", ["missing", "full"])
def test_unwritable_directory_blocks_retention_until_it_recovers(
    run, tmp_path, monkeypatch, caplog, trouble
):
    directory = tmp_path / "archive"

    def no_space(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    if trouble == "full":
        directory.mkdir()
        monkeypatch.setattr(system, "sync_file", no_space)

    async def scenario():
        async with open_log(archive=Archive(directory)) as log:
            await churn(log)
            assert (await log.lowest(), log.passes[-1]) == (1, (0, True))
            assert log.retention.held_entries["archive"] > 10
            assert list(tmp_path.rglob("*")) == [directory] * (trouble == "full")
            monkeypatch.undo()
            directory.mkdir(exist_ok=True)
            await until(lambda: log.passes[-1] == (log.engine.index, False))
            assert await log.lowest() > 10
            assert len(await log.read()) == 16

    with caplog.at_level(logging.WARNING):
        run(scenario())
    assert caplog.text.count("retention deletes nothing") == 1


def test_hung_directory_is_reported_until_it_responds(run, tmp_path, monkeypatch, caplog):
    responds = threading.Event()
    sync_threads = []

    def hang(_descriptor):
        sync_threads.append(threading.current_thread())
        responds.wait()

    monkeypatch.setattr(system, "sync_file", hang)
    monkeypatch.setattr(archiver, "STALL_SECONDS", 0.05)

    async def scenario():
        async with open_log(archive=Archive(tmp_path)) as log:
            log.add(SetQuota("team", "", ()))
            await log.engine.snapshot()
            try:
                await until(lambda: sync_threads and log.archiver.problem)
                assert log.passes[-1] == (0, True)
                assert "the archive is not responding" in caplog.text
                assert sync_threads[0].daemon  # It cannot delay the exit.
            finally:
                responds.set()
            await until(lambda: log.passes[-1] == (log.engine.index, False))

    with caplog.at_level(logging.WARNING):
        run(scenario())


def test_lost_file_is_written_again_while_the_store_has_its_events(run, tmp_path):
    archive = Archive(tmp_path)

    async def scenario():
        async with open_log(archive=archive) as log:
            log.retention.hold("test", lambda: 0)
            await churn(log)
            (tmp_path / archive.segments()[1].name).unlink()
            await churn(log, 1)

    run(scenario())
    assert archive.verify(archive.segments(), Trust(allow_unsigned=True)).count == 21


def test_files_that_were_moved_away_verify_together_with_their_replacements(run, tmp_path):
    (live := tmp_path / "live").mkdir()

    def move_away():
        for path in live.iterdir():
            path.rename(tmp_path / path.name)

    async def scenario():
        async with open_log(archive=Archive(live)) as log:
            for _ in range(3):
                await churn(log, 2)
                move_away()

    run(scenario())
    cold = Archive(tmp_path)
    assert cold.verify(cold.segments(), Trust(allow_unsigned=True)).count == 31


def test_files_of_an_earlier_cluster_with_the_same_id_do_not_count(run, tmp_path):
    assert run(fill(Archive(tmp_path))) > 10
    assert run(fill(Archive(tmp_path), by="bob")) == 1


def test_damaged_file_does_not_count_after_a_restart(run, tmp_path):
    run(fill(Archive(tmp_path)))
    path = tmp_path / Archive(tmp_path).segments()[0].name
    path.write_bytes(path.read_bytes()[:-9])
    assert run(fill(Archive(tmp_path))) == 1


def test_files_move_to_the_active_key(run, tmp_path):
    async def restart(keyring):
        archive = Archive(tmp_path, keyring)
        async with open_log(archive=archive):
            await until(lambda: set(map(archive.key_id, archive.segments())) == {keyring.active_id})

    run(fill(Archive(tmp_path)))
    run(restart(FIRST))
    assert files_with_plaintext(tmp_path) == []
    run(restart(joined(SECOND, FIRST)))
    segments, trust = Archive(tmp_path).segments(), Trust(allow_unsigned=True)
    assert Archive(tmp_path, SECOND).verify(segments, trust).count == 16
    with pytest.raises(MissingKey, match=SECOND.active_id):
        Archive(tmp_path, FIRST).verify(segments, trust)


def test_verification_names_the_damage(run, tmp_path, authority):
    archive, trust = Archive(tmp_path), Trust(authority.ca.certificate)
    run(fill(archive, authority.replica("n1")))
    first, middle, last = archive.segments()
    path = tmp_path / first.name
    original = path.read_bytes()
    blocks = [entries.decode_block(data) for _, data in archive.read(first)]

    def fault(segments=(first, middle, last), content=None):
        if isinstance(content, list):
            payload = msgpack.packb([(each.index, entries.encode_block(each)) for each in content])
            content = original.partition(b"\n")[0] + b"\n" + payload
        path.write_bytes(content or original)
        with pytest.raises(BrokenTrail) as raised:
            archive.verify(segments, trust)
        return raised.value.problem, raised.value.index

    edited = [*blocks[:2], replace(blocks[2], entry=blocks[2].entry.replace(b"alice", b"carol"))]
    assert fault(content=edited + blocks[3:]) == ("altered", blocks[2].index)
    assert fault(content=blocks[:2] + blocks[3:]) == ("altered", blocks[3].index)
    assert fault(content=recompute_chain(edited + blocks[3:])) == ("altered", 1)
    assert fault(content=blocks[:-1]) == ("altered", 1)
    assert fault(content=original[:-20]) == ("altered", 1)
    assert fault((first, last)) == ("missing", first.last + 1)


def test_overlapping_files_of_two_replicas_yield_each_block_once(run, tmp_path):
    archive = Archive(tmp_path)
    run(fill(archive))
    segments = archive.segments()
    copy = replace(segments[1], owner="g.n2", last=segments[1].last - 1)
    assert merge_replicas([copy, *segments]) == segments
    for reverse in (False, True):
        indexes = [each.index for each in archive.blocks(sorted(segments * 2), reverse=reverse)]
        assert indexes == sorted(set(indexes), reverse=reverse)
        assert len(indexes) == 16


@pytest.mark.parametrize("is_same_log", [True, False])
def test_trail_continues_in_the_files_of_another_replica(run, tmp_path, is_same_log):
    async def read_as_n4():
        async with open_log() as log:
            await churn(log, by="alice" if is_same_log else "bob")
            source = BlockSource(log.engine.history, Archive(tmp_path), "g.n4")
            log.trail = AuditTrail(
                engine=log.engine, source=source, issuer=issuer_of(None), clock=FastClock()
            )
            return await log.read()

    run(fill(Archive(tmp_path)))
    principals = [record.principal for record in run(read_as_n4())]
    assert principals == (["alice"] * 16 if is_same_log else ["bob"] * 5)
