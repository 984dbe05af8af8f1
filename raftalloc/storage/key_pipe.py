"""Hand the encryption keys to a child process in the first frame on its pipe.

Other processes can read a child's arguments and environment, and loading the keys again could run
a command or find a file that has changed.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.runtime.system import read_frame
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.runtime.ports import ChildProcess, Spawner


@dataclass(frozen=True, slots=True)
class KeyedSpawner:
    """A `ports.Spawner` for children that begin by calling `receive_keyring`."""

    spawn: Spawner
    keyring: Keyring = NO_ENCRYPTION

    async def start_child(self, module: str, arguments: Sequence[str]) -> ChildProcess:
        child = await self.spawn.start_child(module, arguments)
        with suppress(EOFError):  # The caller's first exchange reports that the child has exited.
            await child.send(self.keyring.export().encode())
        return child


def receive_keyring(descriptor: int) -> Keyring:
    """Block for the keys. Raises `SystemExit` if the parent has exited."""
    frame = read_frame(descriptor)
    if frame is None:
        raise SystemExit
    return Keyring.parse(frame.decode())
