"""Load cluster.toml and its `RAFTALLOC_*` environment overrides into a frozen `Config`.

Start with `options`, which declares every setting. `source` reads values and finds their line
numbers, and `load` assembles them. Every error is a `ConfigError` that names the file and line (or
the variable), the key and a remedy.
"""

from __future__ import annotations

from raftalloc.config.clients import find_client_tls
from raftalloc.config.load import embedded_config, env_var_name, load_config
from raftalloc.config.options import Address, Config, Replica

__all__ = [
    "Address",
    "Config",
    "Replica",
    "embedded_config",
    "env_var_name",
    "find_client_tls",
    "load_config",
]
