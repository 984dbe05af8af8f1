"""Apply a log and print its digests: `python -m tests.core.support.replay_log FILE`.

FILE is a msgpack list of encoded entries.
"""

import sys
from pathlib import Path

import msgpack

from raftalloc.core.codec.entries import (
    CHAIN_START,
    content_digest,
    decode_entry,
    encode_events,
    next_chain,
)
from raftalloc.core.machine import apply
from raftalloc.core.state.root import State


def replay(entries: list[bytes]) -> tuple[str, str]:
    """Return the hash chain and content digest after the last entry."""
    state, chain = State.genesis(), CHAIN_START
    for index, packed in enumerate(entries, 1):
        applied = apply(state, decode_entry(packed), index)
        chain = next_chain(chain, index, packed, encode_events(applied.events))
    return chain.hex(), content_digest(state)


if __name__ == "__main__":
    sys.stdout.write(" ".join(replay(msgpack.unpackb(Path(sys.argv[1]).read_bytes()))))
