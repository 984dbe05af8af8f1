"""The archive: immutable files of event blocks that outlive retention. All functions block.

    <cluster>.<replica>.<after>-<last>-<time of last>-<chain at last>.archive

A file holds the blocks in (`after`, `last`]: a checkpoint line, then the blocks in msgpack. With
encryption at rest, the whole content is sealed under the file's name. Replicas can share a directory.

The blocks are a list of `[index, block]`, whose SHA-256 is in the checkpoint.
"""

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgpack

from raftalloc.audit import checkpoints
from raftalloc.audit.chain import BrokenTrail, ChainHead
from raftalloc.audit.losses import Loss, find_loss
from raftalloc.audit.verification import Verified
from raftalloc.core.codec import entries
from raftalloc.core.model.cluster.restores import JUMP_MIN
from raftalloc.runtime.system import SystemDisk
from raftalloc.security.keyring import (
    NO_ENCRYPTION,
    OVERHEAD_BYTES,
    Keyring,
    MissingKey,
    Tampered,
    sealing_key_id,
)
from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.audit.checkpoints import Body, Issuer, Trust

FORMAT: Final = "raftalloc-archive 1"
SUFFIX: Final = ".archive"
UNKNOWN_KEY: Final = "unknown"
SET_ASIDE_PREFIX: Final = "before-restore-"
CHAIN_DIGITS: Final = 16
_NAME: Final = re.compile(
    rf"(.+)\.([0-9]{{20}})-([0-9]{{20}})-([0-9]{{1,15}})-([0-9a-f]{{{CHAIN_DIGITS}}})\{SUFFIX}"
)

Blocks = list[tuple[int, bytes]]


@dataclass(frozen=True, slots=True, order=True)
class Segment:
    """One archive file, as its name describes it. `owner` is `<cluster>.<replica>`."""

    owner: str
    after: int
    last: int
    last_ms: int
    chain_prefix: str

    @property
    def name(self) -> str:
        """The file name."""
        indexes = f"{self.after:020d}-{self.last:020d}"
        return f"{self.owner}.{indexes}-{self.last_ms}-{self.chain_prefix}{SUFFIX}"

    @property
    def spans_restore(self) -> bool:
        """Whether the indexes jump. No file holds that many blocks."""
        return self.last - self.after >= JUMP_MIN

    @classmethod
    def parse(cls, name: str) -> Segment | None:
        """Reverse `name`, or return None for another file."""
        match = _NAME.fullmatch(name)
        return match and cls(match[1], int(match[2]), int(match[3]), int(match[4]), match[5])


class Archive:
    """An archive directory. It is never created, so an unmounted volume is an error."""

    def __init__(self, path: str | Path, keyring: Keyring = NO_ENCRYPTION) -> None:
        self.path = Path(path)
        self._keyring = keyring

    @classmethod
    def at(cls, path: Path, keyring: Keyring = NO_ENCRYPTION) -> tuple[Archive, list[Segment]]:
        """Return the archive that is or holds `path`, and the files that `path` stands for."""
        if path.is_dir():
            archive = cls(path, keyring)
            return archive, archive.segments()
        segment = Segment.parse(path.name)
        return cls(path.parent, keyring), [segment] if segment else []

    def segments(self, owner: str = "") -> list[Segment]:
        """List the files of one owner or cluster, or of all, in order. Raises OSError."""
        prefix = f"{owner}." if owner else ""
        names = (name for name in os.listdir(self.path) if name.startswith(prefix))
        return sorted(filter(None, map(Segment.parse, names)))

    def all_files(self, owner: str = "") -> list[tuple[Archive, Segment]]:
        """List like `segments`, including the files that were set aside, each with its directory."""
        aside = filter(Path.is_dir, sorted(self.path.glob(f"{SET_ASIDE_PREFIX}*")))
        archives = [self, *(Archive(each, self._keyring) for each in aside)]
        return [(archive, segment) for archive in archives for segment in archive.segments(owner)]

    def losses(self, segments: Sequence[Segment]) -> list[Loss]:
        """Return the restores in some files. Raises the same errors as `read`."""
        blocks = self.blocks([each for each in segments if each.spans_restore], reverse=False)
        found = []
        previous = 0
        for block in blocks:
            if block.index - previous >= JUMP_MIN and (loss := find_loss(block)):
                found.append(loss)
            previous = block.index
        return found

    def write(self, issuer: Issuer, start: ChainHead, blocks: Blocks) -> Segment:
        """Store the blocks that follow `start` durably. Raises OSError or BrokenTrail."""
        head = ChainHead(start.index, start.chain)
        for index, data in blocks:
            block = head.check(index, data)
            head.advance(block)
        owner = owner_name(issuer.cluster_id, issuer.replica_id)
        segment = Segment(
            owner, start.index, head.index, block.at_ms, head.chain.hex()[:CHAIN_DIGITS]
        )
        payload = msgpack.packb(blocks)
        line, _ = issuer.issue(
            {
                "format": FORMAT,
                "name": segment.name,
                "chain_before": start.chain.hex(),
                "log_index": head.index,
                "log_chain": head.chain.hex(),
                "sha256": sha256(payload).hexdigest(),
            }
        )
        self._store(segment, line + payload)
        return segment

    def read(self, segment: Segment) -> Blocks:
        """Return a file's blocks, checking its content but not its signature.

        Raises OSError, MissingKey or BrokenTrail.
        """
        return self._read(segment, None)[1]

    def blocks(self, segments: Sequence[Segment], *, reverse: bool) -> Iterator[entries.Block]:
        """Yield each block of files that may overlap once. Raises the same errors as `read`."""
        step = -1 if reverse else 1
        last = None
        for segment in segments[::step]:
            for index, data in self.read(segment)[::step]:
                if last is None or (index - last) * step > 0:
                    last = index
                    yield entries.decode_block(data)

    def verify(self, segments: Sequence[Segment], trust: Trust) -> Verified:
        """Check that one owner's files are authentic and leave no gap. Raises BrokenTrail.

        Files overlap if some were moved away while the replica still stored their events.
        """
        result = Verified()
        for segment in segments:
            if result.count and segment.after > result.log_index:
                first = result.log_index + 1
                problem = f"the entries from index {first} to {segment.after} are missing"
                raise BrokenTrail("missing", f"{problem}, before {segment.name}", index=first)
            body, blocks = self._read(segment, trust)
            if segment.last < result.log_index:
                continue
            if not result.count and segment.after:
                result.complete_from = iso_time(entries.decode_block(blocks[0][1]).at_ms)
            known = [data for index, data in blocks if index <= result.log_index]
            chain = entries.decode_block(known[-1]).chain.hex() if known else body["chain_before"]
            if result.count and chain not in ("", result.log_chain):
                raise _altered(segment, "the file does not continue the hash chain of the others")
            result.add(body, len(blocks) - len(known))
        result.lost = [loss.describe() for loss in self.losses(segments)]
        return result

    def key_id(self, segment: Segment) -> str:
        """Return the id of the key that encrypts a file, or "" if none does."""
        with (self.path / segment.name).open("rb") as file:
            return sealing_key_id(file.read(OVERHEAD_BYTES))

    def reseal(self, segment: Segment) -> None:
        """Rewrite a file under the active key, unless it has that key already."""
        if self.key_id(segment) != self._keyring.active_id:
            self._store(segment, self._load(segment))

    def set_aside(self, segment: Segment, restore_index: int) -> Path:
        """Move a file with entries that a restore lost to a subdirectory, and return that."""
        directory = self.path / f"{SET_ASIDE_PREFIX}{restore_index}"
        directory.mkdir(exist_ok=True)
        (self.path / segment.name).rename(directory / segment.name)
        return directory

    def remove_unfinished(self, owner: str) -> None:
        """Delete the owner's temporary files, which a crash can leave unencrypted."""
        for name in os.listdir(self.path):
            segment = Segment.parse(name.removesuffix(".tmp"))
            if name.endswith(".tmp") and segment and segment.owner == owner:
                (self.path / name).unlink()

    def _store(self, segment: Segment, content: bytes) -> None:
        path = self.path / segment.name
        try:
            SystemDisk().write(str(path), self._keyring.seal(content, _context(segment)))
        except OSError:
            with suppress(OSError):
                Path(f"{path}.tmp").unlink()
            raise

    def _load(self, segment: Segment) -> bytes:
        data = (self.path / segment.name).read_bytes()
        try:
            return self._keyring.select(sealing_key_id(data)).open(data, _context(segment))
        except MissingKey as error:
            raise MissingKey(f"{segment.name}: {error}") from error
        except Tampered as error:
            raise _altered(segment, "the encrypted file was altered or renamed") from error

    def _read(self, segment: Segment, trust: Trust | None) -> tuple[Body, Blocks]:
        line, newline, payload = self._load(segment).partition(b"\n")
        try:
            line += newline
            body = trust.verify(line, FORMAT) if trust else checkpoints.parse(line, FORMAT)[0]
            blocks = [(index, data) for index, data in msgpack.unpackb(payload)]
            # The digest alone would neither name a bad entry nor protect an unsigned file.
            head = ChainHead(segment.after, bytes.fromhex(body["chain_before"]))
            for index, data in blocks:
                head.advance(head.check(index, data))
            found = (segment.name, sha256(payload).hexdigest(), head.index, head.chain.hex())
            stated = (body["name"], body["sha256"], body["log_index"], body["log_chain"])
            is_intact = found == stated and bool(blocks)
        except BrokenTrail as error:
            message = f"{segment.name}: {error}"
            raise BrokenTrail(error.problem, message, index=error.index) from error
        except (ValueError, TypeError, KeyError, OverflowError, msgpack.UnpackException) as error:
            raise _altered(segment, "the file was altered or cut short") from error
        if not is_intact:
            raise _altered(segment, "the file's entries or name differ from its checkpoint")
        return body, blocks


def owner_name(cluster_id: str, replica_id: str) -> str:
    """Return the prefix of a replica's file names."""
    return f"{cluster_id}.{replica_id}"


def archive_key_ids(path: Path) -> set[str]:
    """Return the ids of the keys that an archive directory or file needs. Other paths need none."""
    archive, segments = Archive.at(path)
    files = archive.all_files() if path.is_dir() else [(archive, each) for each in segments]
    return {directory.key_id(segment) for directory, segment in files}


def merge_replicas(segments: Sequence[Segment]) -> list[Segment]:
    """Select, in order, the files of one cluster that each extend the history."""
    merged: list[Segment] = []
    for segment in sorted(segments, key=lambda each: (each.after, -each.last)):
        if not merged or segment.last > merged[-1].last:
            merged.append(segment)
    return merged


def select_period(segments: Sequence[Segment], since_ms: int, until_ms: int) -> list[Segment]:
    """Return the files, which are in order, that can hold blocks of a period. 0 means no end."""
    ends_before = [0, *(segment.last_ms for segment in segments)]
    return [
        segment
        for segment, start_ms in zip(segments, ends_before, strict=False)
        if segment.last_ms >= since_ms and not 0 < until_ms <= start_ms
    ]


def find_gaps(segments: Sequence[Segment]) -> list[tuple[int, int]]:
    """Return the first and last index of each range between two files that neither holds."""
    return [(a.last + 1, b.after) for a, b in pairwise(segments) if b.after > a.last]


def _context(segment: Segment) -> bytes:
    return b"archive" + segment.name.encode()


def _altered(segment: Segment, problem: str) -> BrokenTrail:
    return BrokenTrail("altered", f"{segment.name}: {problem}", index=segment.after + 1)
