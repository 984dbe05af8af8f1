"""Probe this machine's addresses by binding them, which sends nothing."""

import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def is_port_free(host: str, port: int) -> bool:
    """Return whether a server could listen on the address."""
    return find_bind_error(host, port) is None


def find_bind_error(host: str, port: int) -> OSError | None:
    """Return the error that a server would get for the address, if any."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            # Like a server, ignore reservations and connections in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError as error:
        return error
    return None


def local_ports(endpoints: Iterable[str]) -> set[str]:
    """Return the ports of the endpoints that are on this machine. Blocks while it resolves names."""
    addresses = (endpoint.rpartition(":") for endpoint in endpoints)
    return {port for host, _, port in addresses if is_port_free(host.strip("[]"), 0)}
