"""Targets for stored files. The input is the content, and the checksums are computed over it.

Otherwise the first checksum would reject nearly every input, and the code behind it would go untested.
"""

import functools
import hashlib
import io
import json
import struct
import tempfile
import zlib
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import msgpack
from google_crc32c import value as crc32c

from raftalloc.audit import archive, checkpoints, export
from raftalloc.audit.chain import BrokenTrail, ChainHead
from raftalloc.audit.verification import verify_export
from raftalloc.core.codec import entries
from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal import records as wal
from raftalloc.raft.wal import segments
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.recovery import read_log
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.keyring import NO_ENCRYPTION
from raftalloc.server import restore
from raftalloc.service.fsm.recovery import decode_local_snapshot
from raftalloc.storage import backups
from raftalloc.storage.rollups import RollupStore
from raftalloc.storage.snapshots import SnapshotStore
from tools.fuzz.target import UnusableInput, target

FIXTURES = Path(__file__).parents[2] / "tests" / "compat" / "fixtures"
SEGMENT = FIXTURES / "data/n1/raft" / segments.segment_name(1)
SNAPSHOT_INDEX = 26
SNAPSHOT = FIXTURES / f"data/n1/events/snapshots/snap-{SNAPSHOT_INDEX:020d}"
NONCE = b"\1" * wal.NONCE_BYTES
TRUST = checkpoints.Trust(allow_unsigned=True)
ISSUER = checkpoints.Issuer("c", "n1", lambda: None, lambda: 0)


@functools.cache
def _scratch():
    return tempfile.TemporaryDirectory(prefix="raftalloc-fuzz-")


def _write(name, content):
    path = Path(_scratch().name, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    return path


def _wrapping(function):
    """Mark a function that builds a file, whose own errors say nothing about the decoder."""

    @functools.wraps(function)
    def build(data):
        try:
            return function(data)
        except (
            ValueError,
            TypeError,
            LookupError,
            AssertionError,
            RecursionError,
            struct.error,
        ) as error:
            raise UnusableInput from error

    return build


# The Raft log


@functools.cache
def _log_disk():
    return SystemLogDisk()


@target(DataDirectoryError, seeds=lambda: [build_segment(_log_seeds()[0]) + bytes(600)])
def log_segment(data):
    read_log(_log_disk(), str(_write(f"log/{SEGMENT.name}", data).parent), None)


def _log_seeds():
    header = asdict(segments.Header("c", "n1", 1, 0, 1, 1, 0, 0, None, 0, NONCE))
    first = [(wal.VOTE, 1, 0, b"+n1"), *((wal.ENTRY, index, 1, b"x") for index in (1, 2, 3))]
    second = [(wal.SKIP, 2, 5, b"why"), (wal.TRUNCATE, 2, 0, b""), (wal.BASE, 2, 1, b"")]
    third = [(wal.COMMIT, 2, 0, b""), (wal.INCARNATION, 0, 0, b"i"), (wal.PROMISE, 0, 0, b"p")]
    return [msgpack.packb([header, [first, second, third]])]


@_wrapping
def build_segment(data):
    header, batches = msgpack.unpackb(data)
    body = msgpack.packb(header)
    prefix = struct.pack("<8sII", segments.MAGIC, 1, len(body))
    parts = [b"".join(part + struct.pack("<I", crc32c(part)) for part in (prefix, body))]
    parts[0] = parts[0].ljust(segments.HEADER_BYTES, b"\0")
    for number, batch in enumerate(batches, 1):
        parts.append(wal.encode_batch(number, batch, seed=crc32c(NONCE), nonce=NONCE))
    return b"".join(parts)


@target(DataDirectoryError, seeds=_log_seeds)
def log_records(data):
    log_segment(build_segment(data))


# Snapshots and backups


@target(DataDirectoryError, seeds=lambda: [(SNAPSHOT / "MANIFEST").read_bytes().split(b"\n")[0]])
def snapshot_directory(data):
    _write(f"snapshots/{SNAPSHOT.name}/state", (SNAPSHOT / "state").read_bytes())
    content = data + b"\n" + hashlib.sha256(data).hexdigest().encode()
    path = _write(f"snapshots/{SNAPSHOT.name}/MANIFEST", content)
    if found := SnapshotStore(SystemDisk(), str(path.parents[1])).load():
        decode_local_snapshot(*found)


@functools.cache
def _stored_snapshot():
    return SnapshotStore(SystemDisk(), str(SNAPSHOT.parent)).load()


@target(DataDirectoryError, seeds=lambda: [_stored_snapshot()[2]])
def snapshot_manifest(data):
    _, manifest = decode_local_snapshot(*_stored_snapshot()[:2], data)
    assert len(bytes.fromhex(manifest.chain)) == len(entries.CHAIN_START)


@functools.cache
def _backup_frames():
    return list(backups.read_backup(FIXTURES / "backup.bin"))


@_wrapping
def build_backup(data):
    def frame(payload):
        # Bytes stand for themselves, so that mutations also reach the decompressor.
        packed = payload if isinstance(payload, bytes) else zlib.compress(msgpack.packb(payload))
        return struct.pack(">II", len(packed), crc32c(packed)) + packed

    content = backups.MAGIC + b"".join(map(frame, msgpack.unpackb(data)))
    return content + frame(["end", {"digest": hashlib.blake2b(content, digest_size=32).digest()}])


@target(DataDirectoryError, seeds=lambda: [(FIXTURES / "backup.bin").read_bytes()])
def backup_file(data):
    restore._verify_backup(_write("backup", data), NO_ENCRYPTION)


def _backup_frame_seeds():
    head, *frames = _backup_frames()
    compressed_head = zlib.compress(msgpack.packb(head))
    base = ["base", [1, bytes(32), b"state"]]
    return [msgpack.packb([head, *frames]), msgpack.packb([compressed_head, base, *frames])]


@target(DataDirectoryError, seeds=_backup_frame_seeds)
def backup_frames(data):
    backup_file(build_backup(data))


@functools.cache
def _rollup_store():
    return RollupStore(f"{_scratch().name}/rollups")


def _rollup_seeds():
    store = _rollup_store()
    store.put((1, "grants", 0, 60_000, 1, 1, 2), b"chunk")
    store.commit(b"checkpoint")
    copy = store.export()
    stream = msgpack.Unpacker(io.BytesIO(copy.read(0)))
    copy.close()
    return [msgpack.packb(list(stream))]


@target(DataDirectoryError, seeds=_rollup_seeds)
def backup_rollups(data):
    with suppress(ValueError, TypeError):  # Other bytes are fed as they are.
        data = b"".join(map(msgpack.packb, msgpack.unpackb(data)))
    copy = _rollup_store().receive()
    try:
        copy.write(data)
    finally:
        copy.close()


# The audit trail


def _blocks():
    return [tuple(block) for kind, page in _backup_frames() if kind == "blocks" for block in page]


def _archive_seeds():
    directory = _write("archive-seed/empty", b"").parent
    segment = archive.Archive(directory).write(ISSUER, ChainHead(), _blocks()[:6])
    line, _, payload = (directory / segment.name).read_bytes().partition(b"\n")
    return [msgpack.packb([json.loads(line)["checkpoint"], msgpack.unpackb(payload)])]


@_wrapping
def build_archive(data):
    body, blocks = msgpack.unpackb(data)
    payload = msgpack.packb(blocks)
    body["sha256"] = hashlib.sha256(payload).hexdigest()
    return _checkpoint_line(body) + payload


def _checkpoint_line(body):
    return json.dumps({"checkpoint": body, "signature": ""}, separators=(",", ":")).encode() + b"\n"


@functools.cache
def _archive_name():
    return msgpack.unpackb(_archive_seeds()[0])[0]["name"]


@target(BrokenTrail, seeds=lambda: [build_archive(_archive_seeds()[0])])
def archive_file(data):
    opened, found = archive.Archive.at(_write(f"archive/{_archive_name()}", data))
    list(opened.blocks(found, reverse=False))
    opened.verify(found * 2, TRUST)


@target(BrokenTrail, seeds=_archive_seeds)
def archive_content(data):
    archive_file(build_archive(data))


def _export_seeds():
    content = b'{"index":1,"sequence":0,"kind":"QuotaSet"}'
    chain = export.next_chain(export.CHAIN_START, content)
    fields = {
        "format": export.FORMAT, "filter": {}, "complete_from": "", "after": "", "next": "",
        "chain": chain.hex(), "log_index": 1, "log_chain": "",
        "records": [f"1.0:{export.short_digest(content)}"],
    }  # fmt: skip
    body = json.loads(ISSUER.issue(fields)[0])["checkpoint"]
    return [msgpack.packb([body, export.to_line(content, chain)])]


@_wrapping
def build_export(data):
    body, lines = msgpack.unpackb(data)
    return _checkpoint_line(body) + lines


@target(BrokenTrail, seeds=_export_seeds)
def audit_export(data):
    verify_export(io.BytesIO(build_export(data)), TRUST)
