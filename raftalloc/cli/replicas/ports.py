"""Reserve loopback ports.

`free_ports` reserves a port with a socket that is bound but never listens. Linux then refuses the
port to other reservations and never assigns it to an outgoing connection, while a server that sets
SO_REUSEADDR can still listen on it. Reservations end with this process. The ports lie below the
default ephemeral range, so outgoing connections do not take those of a detached cluster either.
"""

import atexit
import itertools
import os
import socket
from typing import Final

from raftalloc.base.sockets import is_port_free
from raftalloc.errors import ConfigError

HOST: Final = "127.0.0.1"
_PORTS: Final = range(20_000, 32_000)
_RECENT_RESERVATIONS: Final = 128

# Start at a different port in each process, to avoid the ports of a detached cluster that is stopped.
_port_cursor: Final = itertools.count(os.getpid() * 97)
_reserved_ports: Final[dict[int, socket.socket]] = {}


def free_ports(count: int) -> list[int]:
    """Reserve `count` unused ports.

    To bound the number of open sockets, a reservation is dropped once it is not among the 128 most recent and no
    server listens on its port.

    Raises:
        ConfigError: Too few ports are available.
    """
    for port in list(_reserved_ports)[:-_RECENT_RESERVATIONS]:
        if is_port_free(HOST, port):
            _reserved_ports.pop(port).close()
    candidates = (_PORTS[next(_port_cursor) % len(_PORTS)] for _ in _PORTS)
    ports = list(itertools.islice(filter(_reserve_port, candidates), count))
    if len(ports) < count:
        raise ConfigError(
            f"need {count} free ports in {_PORTS[0]}..{_PORTS[-1]}, found {len(ports)};"
            " stop the servers that use this range"
        )
    return ports


def _reserve_port(port: int) -> bool:
    holder = socket.socket()
    try:
        # Bind before setting SO_REUSEADDR, so that any other socket on the port makes this fail.
        holder.bind((HOST, port))
    except OSError:
        holder.close()
        return False
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _reserved_ports[port] = holder
    return True


@atexit.register
def _release_ports() -> None:
    while _reserved_ports:
        _reserved_ports.popitem()[1].close()
