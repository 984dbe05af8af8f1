"""Point the gRPC addresses of a generated configuration at a host of this machine."""

import re
import socket
from typing import TYPE_CHECKING

from raftalloc.base.sockets import is_port_free
from raftalloc.config import Address
from raftalloc.errors import InvalidRequest
from raftalloc.security.names import is_dialable, is_ip_address, is_loopback

if TYPE_CHECKING:
    from pathlib import Path


def check_host(host: str) -> None:
    """Raise InvalidRequest unless clients can reach this machine by dialling `host`."""
    remedy = "use a DNS name or IP address by which other machines reach this one, without a port"
    if not is_dialable(host) or "%" in host:
        raise InvalidRequest("listen", f"{host!r:.80} is not a host that clients can dial", remedy)
    try:
        addresses = sorted({str(each[4][0]) for each in socket.getaddrinfo(host, None)})
    except (OSError, UnicodeError) as error:
        raise InvalidRequest("listen", f"{host} does not resolve", remedy) from error
    if not any(is_port_free(address, 0) for address in addresses):
        problem = f"this machine does not have the address {' or '.join(addresses)}"
        remedy += "; behind NAT, set grpc and grpc_listen in a --config file"
        raise InvalidRequest("listen", problem, remedy)


def set_host(path: Path, host: str) -> None:
    """Rewrite the `grpc` lines of a TOML file, keeping their ports and the user's other edits."""

    def rewrite(match: re.Match[str]) -> str:
        port = Address.parse(match[1]).port
        line = f'grpc = "{Address(host, port)}"'
        if is_ip_address(host) or is_loopback(host):
            return line
        # A machine often resolves its own name to a loopback address.
        return f'{line}\ngrpc_listen = "0.0.0.0:{port}"'

    text = re.sub(r"(?m)^[ \t]*grpc_listen *=.*\n?", "", path.read_text(encoding="utf-8"))
    text = re.sub(r"""(?m)^[ \t]*grpc *= *["'](.*?)["']""", rewrite, text)
    temporary = path.with_suffix(".new")
    temporary.write_text(text, encoding="utf-8")
    temporary.replace(path)
