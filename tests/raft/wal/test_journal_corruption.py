"""Recovery discards a torn final write, and refuses a log with any other corruption."""

import itertools
import struct
from typing import TYPE_CHECKING

import pytest
from google_crc32c import value

from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal.recovery import read_log
from raftalloc.raft.wal.segments import HEADER_BYTES, MAGIC, SEAL_BYTES, SECTOR
from tests.marks import campaign
from tests.raft.support.logs import (
    DIRECTORY,
    IDENTITY,
    append,
    log_state,
    new_disk,
    open_journal,
    segment_content,
    segment_names,
    segment_path,
)

if TYPE_CHECKING:
    from tools.simulation.disk import SimulatedDisk


def command(number: int, size: int = 60) -> bytes:
    """Return bytes that contain no zeros."""
    return bytes((number * 31 + at * 7) % 255 + 1 for at in range(size))


def filled_disk(batches: int = 12, size: int = 60) -> SimulatedDisk:
    disk = new_disk()
    journal = open_journal(disk)
    journal.setCurrentTerm(1, "a")
    for number in range(batches):
        append(journal, command(number, size), command(number + 100, size))
        journal.flush()
    disk.kill()
    return disk


def read_contents(disk: SimulatedDisk) -> object:
    found = read_log(disk, DIRECTORY, IDENTITY)
    assert found is not None
    return found.contents


def open_error(disk: SimulatedDisk) -> str:
    """Assert that opening fails and changes no file, and return the error message."""
    before = {name: bytes(inode.content) for name, inode in disk.files.items()}
    with pytest.raises(DataDirectoryError) as raised:
        open_journal(disk)
    after = {name: bytes(inode.content) for name, inode in disk.files.items()}
    after.pop(f"{DIRECTORY}/lock", None)
    assert after == before
    assert "if a majority of the cluster is healthy" in str(raised.value)
    return str(raised.value)


@pytest.mark.slow
def test_bit_flips_are_detected_or_harmless():
    disk = filled_disk(batches=40)
    expected = read_contents(disk)
    assert len(segment_names(disk)) > 1
    detected, stride = 0, campaign(short=7, long=1)
    for sequence in range(1, len(segment_names(disk)) + 1):
        data = segment_content(disk, sequence)
        used = len(data.rstrip(b"\0")) + 100
        for at in range(0, len(data), stride):
            in_use = HEADER_BYTES <= at < used or at < 400
            for bit in range(8) if in_use and at % 5 == 0 else (at % 8,):
                data[at] ^= 1 << bit
                try:
                    assert read_contents(disk) == expected, (
                        f"bit {bit} of byte {at} of segment {sequence}"
                    )
                except DataDirectoryError:
                    detected += 1
                data[at] ^= 1 << bit
    assert detected > 5_000 / stride
    assert read_contents(disk) == expected


def test_corrupt_byte_is_reported_with_file_offset_and_remedy():
    disk = filled_disk()
    data = segment_content(disk, 1)
    at = data.index(command(3)) + 5
    data[at] ^= 4
    text = open_error(disk)
    assert text.startswith(f"{segment_path(1)}: offset ")
    assert "followed by a valid batch" in text


def test_corrupt_last_batch_is_not_mistaken_for_a_torn_write():
    disk = filled_disk()
    data = segment_content(disk, 1)
    data[data.index(command(111)) + 5] ^= 4
    assert "every sector was written" in open_error(disk)


@pytest.mark.parametrize("size", [60, 900])
def test_torn_write_is_discarded_and_overwritten(size: int):
    """Try every subset of the last batch's sectors as lost."""
    disk = filled_disk(3, size)
    found = read_log(disk, DIRECTORY, IDENTITY)
    assert found is not None
    begin, end = found.last_batch_offset, found.end
    cuts = [begin, *range(begin // SECTOR * SECTOR + SECTOR, end, SECTOR), end]
    last = len(found.segments)
    whole = bytes(segment_content(disk, last))
    pieces = list(itertools.pairwise(cuts))
    for chosen in range(1, 1 << len(pieces)):
        data = bytearray(whole)
        for number, (first, after) in enumerate(pieces):
            if chosen >> number & 1:
                data[first:after] = bytes(after - first)
        disk.files[segment_path(last)].content = data
        journal = open_journal(disk)
        assert [entry[0] for entry in journal[:]] == [
            command(0, size), command(100, size), command(1, size), command(101, size),
        ]  # fmt: skip
        append(journal, command(7), term=2)
        journal.flush()
        expected = log_state(journal)
        disk.kill()
        assert log_state(open_journal(disk)) == expected
        disk.kill()


def test_torn_write_in_an_earlier_segment_is_refused():
    disk = filled_disk(batches=40)
    data = segment_content(disk, 1)
    end = len(data.rstrip(b"\0")) - SEAL_BYTES
    data[end - 40 : end] = bytes(40)
    assert "offset" in open_error(disk)


def test_batches_missing_at_the_end_of_a_segment_are_refused():
    disk = filled_disk(batches=40)
    data = segment_content(disk, 1)
    nonce = bytes(data).rstrip(b"\0")[-8:]
    # Erase the last batch and the seal, which has the same kind of header.
    heads = [at for at in range(HEADER_BYTES, len(data), 8) if data[at + 28 : at + 36] == nonce]
    data[heads[-2] :] = bytes(len(data) - heads[-2])
    assert "are missing" in open_error(disk)


@pytest.mark.parametrize("gone", [1, 2])
def test_a_missing_segment_is_refused(gone: int):
    disk = filled_disk(batches=80)
    assert len(segment_names(disk)) > 2
    del disk.files[segment_path(gone)]
    assert "missing" in open_error(disk)


@pytest.mark.parametrize("gone", [1, 2])
def test_a_log_without_its_newest_segments_is_refused(gone: int):
    """Opening it would roll back acknowledged entries, the term and the vote."""
    disk = filled_disk(batches=80)
    count = len(segment_names(disk))
    for sequence in range(count - gone + 1, count + 1):
        del disk.files[segment_path(sequence)]
    message = open_error(disk)
    assert message.startswith(f"{segment_path(count - gone)}: offset ")
    assert f"next segment, {count - gone + 1}, is missing" in message


def test_log_without_seals_is_sealed_at_startup():
    disk = filled_disk(batches=80)
    count = len(segment_names(disk))
    for sequence in range(1, count):
        data = segment_content(disk, sequence)
        end = len(data.rstrip(b"\0"))
        # Older versions filled a segment to its last byte.
        del data[end - SEAL_BYTES :]
    expected = read_contents(disk)
    open_journal(disk)
    disk.cut_power()
    assert read_contents(disk) == expected
    del disk.files[segment_path(count)]
    assert f"next segment, {count}, is missing" in open_error(disk)


def test_renamed_segment_is_refused():
    disk = filled_disk(batches=40)
    disk.files[segment_path(3)] = disk.files.pop(segment_path(2))
    assert "the file holds segment 2" in open_error(disk)


def test_a_segment_of_another_log_is_refused():
    disk, other = filled_disk(batches=80), filled_disk(batches=90)
    disk.files[segment_path(2)] = other.files[segment_path(3)]
    open_error(disk)


def test_newer_format_is_refused():
    disk = filled_disk()
    data = segment_content(disk, 1)
    prefix = struct.pack("<8sII", MAGIC, 9, 100)
    data[:20] = prefix + struct.pack("<I", value(prefix))
    with pytest.raises(
        DataDirectoryError, match=r"format 9, but this build supports format 2.*newer raftalloc"
    ):
        open_journal(disk)


@pytest.mark.parametrize("left", [0, 10, 4095])
def test_a_segment_without_a_whole_header_is_refused(left: int):
    disk = filled_disk()
    del segment_content(disk, 1)[left:]
    assert "truncated segment header" in open_error(disk)


def test_a_foreign_file_under_a_segments_name_is_refused():
    disk = filled_disk()
    segment_content(disk, 1)[:8] = b"notalog!"
    assert "not a Raft log segment" in open_error(disk)


def test_an_unfinished_segment_is_removed():
    disk = filled_disk()
    disk.create(segment_path(2) + ".tmp", 100)
    open_journal(disk)
    assert disk.list(DIRECTORY) == ["00000000000000000001.wal"]


def test_zeros_in_a_command_do_not_end_the_log():
    disk = new_disk()
    journal = open_journal(disk)
    for _ in range(4):
        append(journal, bytes(1500), b"", bytes(3))
        journal.flush()
    expected = log_state(journal)
    disk.kill()
    assert log_state(open_journal(disk)) == expected
