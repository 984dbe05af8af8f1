"""Given corrupt input, a decoder either returns a value or raises ValueError."""

import functools
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.codec import entries
from tests.core.support.walk import Walk
from tests.marks import campaign
from tools.support.choices import RandomSource, SeededRandom

DECODERS = {
    "entry": entries.decode_entry,
    "events": entries.decode_events,
    "block": entries.decode_block,
    "state": entries.decode_state,
}
LEAVES: tuple[Any, ...] = (
    None, True, -1, 0, 1, 7, 1 << 31, 1 << 62, -(1 << 63), (1 << 64) - 1, 0.5, "", "cpu", "9:9:", b"", b"\x01",
    b"\xff" * 8, b"\xff" * 16, b"\x00" * 64, [], [1], ["x"], {}, {0: []}, {7: [1 << 60]},
)  # fmt: skip


@functools.cache
def samples() -> dict[str, list[bytes]]:
    """Return valid inputs for each decoder, taken from a random log."""
    walk, rng = Walk(replicas=None), SeededRandom(5)
    walk.setup(rng)
    found: dict[str, list[bytes]] = {name: [] for name in DECODERS}
    for _ in range(80):
        walk.step(rng)
        if walk.harness.state.index % 8 == 0:
            found["state"].append(entries.encode_state(walk.harness.state))
    for entry, records in walk.harness.history:
        packed, events = entries.encode_entry(entry), entries.encode_events(records)
        found["entry"].append(packed)
        found["events"].append(events)
        found["block"].append(entries.encode_block(entries.Block(1, 2, packed, events, bytes(32))))
    return {name: sorted(set(encoded), key=len)[-12:] for name, encoded in found.items()}


def decode_or_reject(name: str, data: bytes) -> None:
    try:
        DECODERS[name](data)
    except ValueError:
        return


def corrupt_bytes(rng: RandomSource, data: bytes) -> bytes:
    """Change, delete or duplicate a few bytes."""
    damaged = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 5))):
        position = rng.choice(range(len(damaged)))
        match rng.choice(("flip", "flip", "set", "cut", "drop", "double")):
            case "flip":
                damaged[position] ^= 1 << rng.choice(range(8))
            case "set":
                damaged[position] = rng.choice((0, 1, 0x7F, 0x80, 0xC0, 0xFF))
            case "cut":
                del damaged[max(position, 1) :]
            case "drop":
                del damaged[position : position + 1]
            case "double":
                damaged[position:position] = damaged[position : position + 9]
        damaged = damaged or bytearray(b"\x90")
    return bytes(damaged)


def corrupt_structure(rng: RandomSource, data: bytes) -> bytes:
    """Return valid msgpack in which one value has a wrong type, length or content."""

    def change(value: Any) -> Any:
        deeper = rng.choice((True, True, True, False))
        match value:
            case list() if value and deeper:
                position = rng.choice(range(len(value)))
                return [change(v) if i == position else v for i, v in enumerate(value)]
            case dict() if value and deeper:
                chosen = rng.choice([*value])
                return {k: change(v) if k == chosen else v for k, v in value.items()}
            case list() if value:
                return rng.choice((value[:-1], [*value, value[-1]], value[::-1]))
            case bytes() if len(value) >= 8 and rng.choice((True, False)):
                position = 8 * rng.choice(range(len(value) // 8))
                number = rng.choice((-1, 0, 1, 63, 1 << 40, (1 << 63) - 1, -(1 << 63)))
                return (
                    value[:position]
                    + number.to_bytes(8, "little", signed=True)
                    + value[position + 8 :]
                )
            case int() if rng.choice((True, False)):
                return value + rng.choice((-1, 1, 1000))
        return rng.choice(LEAVES)

    changed = change(msgpack.unpackb(data, strict_map_key=False))
    return bytes(msgpack.packb(changed, use_bin_type=True))


@pytest.mark.parametrize("damage", [corrupt_bytes, corrupt_structure])
@pytest.mark.parametrize("name", DECODERS)
def test_corrupt_input_raises_only_value_error(name, damage):
    rng = SeededRandom(17)
    for _ in range(campaign(short=300, long=20_000)):
        decode_or_reject(name, damage(rng, rng.choice(samples()[name])))


@given(st.binary(max_size=400))
@settings(max_examples=campaign(short=100, long=2000))
def test_random_input_raises_only_value_error(data):
    for name in DECODERS:
        decode_or_reject(name, data)


@pytest.mark.parametrize("name", DECODERS)
@pytest.mark.parametrize(
    "sample", [b"", b"\xc1", b"\x00", b"\x90", b"\x91\x00", b"\x93\x00\x00\x00"]
)
def test_malformed_input_is_rejected(name, sample):
    with pytest.raises(ValueError, match=r"^(invalid|corrupt) "):
        DECODERS[name](sample)


@pytest.mark.parametrize("name", DECODERS)
def test_newer_format_is_rejected(name):
    fields = msgpack.unpackb(samples()[name][0], strict_map_key=False)
    fields[0] = entries.FORMAT + 1
    with pytest.raises(ValueError, match=f"format {entries.FORMAT + 1}; this build reads up to"):
        DECODERS[name](msgpack.packb(fields))


@pytest.mark.parametrize("name", DECODERS)
def test_valid_input_decodes(name):
    for data in samples()[name]:
        DECODERS[name](data)
