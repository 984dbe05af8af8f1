"""Encryption at rest in a third of the seeds. Each replica there has its own key, or none."""

from typing import TYPE_CHECKING

from raftalloc.security.keyring import KEY_BYTES, NO_ENCRYPTION, Key, Keyring
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from tools.simulation.disk import SimulatedDisk

NAME = b"agent"
"""The agent type of most requests in the workload."""


def keyring_of(seed: int, replica_id: str, start: int) -> Keyring:
    """Return the same key for every start of a replica, with nonces that repeat with the seed."""
    rng = RandomSource(seed, f"key/{replica_id}")
    if seed % 3 != 2 or rng.happens(0.25):
        return NO_ENCRYPTION
    return Keyring([Key(rng.token(KEY_BYTES), RandomSource(seed, f"nonces/{start}").token)])


def find_plaintext(disk: SimulatedDisk) -> str:
    """Return the path of a file that shows a name, or an empty string."""
    for path, inode in disk.files.items():
        if NAME in inode.content:
            return path
    return ""
