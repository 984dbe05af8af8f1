"""Load a TOML or YAML file and its `RAFTALLOC_*` environment overrides into a frozen `Config`.

Start with `options`, which declares every option. `document` parses a file, `source` adds includes
and the environment, `schema` validates the result and `load` assembles it. Every error is a
`ConfigError` that names the file and line (or the variable), the key and a remedy.
"""

from raftalloc.config.clients import find_client_tls
from raftalloc.config.load import embedded_config, load_config, load_connection
from raftalloc.config.options import Address, Config, Replica
from raftalloc.config.source import env_var_name

__all__ = [
    "Address",
    "Config",
    "Replica",
    "embedded_config",
    "env_var_name",
    "find_client_tls",
    "load_config",
    "load_connection",
]
