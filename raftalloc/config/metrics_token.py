"""The bearer token that protects `/metrics` in a cluster that `raftalloc up` generated.

Every user of the machine can reach a loopback port, and the metrics name the tenants.
"""

from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.config.clusters import GENERATED_CONFIG

if TYPE_CHECKING:
    from raftalloc.config.options import Config

TOKEN_FILE: Final = "metrics/token"
"""Relative to the generated configuration."""
GENERATED_HOST: Final = "127.0.0.1"


def find_token_file(config: Config, replica_id: str) -> Path | None:
    """Return the file of a replica's token, or None if its `http` address is the operator's own."""
    path = Path(config.path)
    if path.name != GENERATED_CONFIG or config.replica(replica_id).http.host != GENERATED_HOST:
        return None
    token_file = path.parent / TOKEN_FILE
    return token_file if token_file.exists() else None
