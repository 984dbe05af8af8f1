"""A repeatable sample of the fuzz targets, which needs no atheris, and the faults that they found."""

import json
import random

import msgpack
import pytest

from raftalloc.audit.chain import BrokenTrail
from raftalloc.errors import DataDirectoryError
from raftalloc.raft.wal import records
from tools.fuzz.mutation import mutate
from tools.fuzz.registry import TARGETS

MUTATIONS = 100
REMOVE = object()


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_valid_input_decodes_and_mutations_give_the_declared_error(name):
    target, rng = TARGETS[name], random.Random(name)
    seeds = target.seeds()
    assert seeds
    for seed in seeds:
        target.decode(seed)
    for _ in range(MUTATIONS):
        target.run(mutate(rng.choice(seeds), rng))


def changed(name, path, value):
    """Return a target's first seed with one value replaced."""
    seed = TARGETS[name].seeds()[0]
    is_json = seed.startswith(b"{")
    root = parent = json.loads(seed) if is_json else msgpack.unpackb(seed, strict_map_key=False)
    for key in path[:-1]:
        parent = parent[key]
    if value is REMOVE:
        del parent[path[-1]]
    else:
        parent[path[-1]] = value
    return json.dumps(root).encode() if is_json else msgpack.packb(root)


@pytest.mark.parametrize(
    ("name", "path", "value", "error", "message"),
    [
        ("log_records", (0, "base_term"), "x", DataDirectoryError, "base_term: expected int"),
        ("log_records", (0, "nonce"), [], DataDirectoryError, "nonce: expected bytes"),
        ("log_records", (1, 0, 0), (records.VOTE, 1, 0, b"+\xff"), DataDirectoryError, "offset 4096"),
        ("raft_members", (1, 0, 0), [], DataDirectoryError, "cluster configuration"),
        ("snapshot_manifest", ("chain",), "abc", DataDirectoryError, "cannot be read"),
        ("snapshot_manifest", ("chain",), [], DataDirectoryError, "chain: expected str"),
        ("backup_frames", (0, 1, "chain"), 5, DataDirectoryError, "chain: expected str"),
        ("backup_frames", (1, 1), None, DataDirectoryError, "invalid state frame"),
        ("backup_frames", (-1, 1, 0, 0), -1, DataDirectoryError, "invalid blocks frame"),
        ("backup_rollups", (1, 0, 2), {}, DataDirectoryError, "damaged"),
        ("backup_rollups", (1, 0, 2), 2**63, DataDirectoryError, "damaged"),
        ("archive_content", (0, "log_index"), REMOVE, BrokenTrail, "altered"),
        ("archive_content", (0, "log_index"), 99, BrokenTrail, "differ from its checkpoint"),
        ("archive_content", (1, 2, 1), b"\x90", BrokenTrail, "hash chain"),
        ("archive_content", (1, 2, 0), b"", BrokenTrail, "hash chain"),
        ("state", (2, "leases", 0), 2**26, ValueError, "more allocation rows than IDs"),
        ("state", (2, "ended", 0), 2**26, ValueError, "too short for 67108864 records"),
    ],
)  # fmt: skip
def test_invalid_content_under_a_valid_checksum_is_rejected(name, path, value, error, message):
    with pytest.raises(error, match=message):
        TARGETS[name].decode(changed(name, path, value))


@pytest.mark.parametrize("key", ["manifest", "state_sha256"])
def test_a_snapshot_with_an_incomplete_manifest_is_skipped(key, caplog):
    TARGETS["snapshot_directory"].decode(changed("snapshot_directory", (key,), REMOVE))
    assert "damaged or incomplete" in caplog.text


def test_an_error_does_not_quote_the_decoded_data():
    with pytest.raises(ValueError, match="extra data") as caught:
        TARGETS["entry"].decode(TARGETS["entry"].seeds()[0] + b"\0")
    assert "agent" not in str(caught.value)


def test_a_backup_with_an_unreadable_state_is_rejected():
    target = TARGETS["backup_frames"]
    state = msgpack.unpackb(target.seeds()[0])[1][1]
    with pytest.raises(DataDirectoryError, match="invalid state snapshot"):
        target.decode(changed("backup_frames", (1, 1), bytes(len(state))))
