"""Pin the pysyncobj version.

The library has few extension points, so `adapter` calls and overrides private methods that any
release may change. The version is checked at startup, and tests/raft/protocol/test_version_check.py
names any changed method.
"""

from typing import Final

from raftalloc.errors import ConfigError

PYSYNCOBJ_VERSION: Final = "0.3.17"


def check_version(found: str) -> None:
    """Raise `ConfigError` unless the reviewed pysyncobj version is installed."""
    if found != PYSYNCOBJ_VERSION:
        raise ConfigError(
            f"pysyncobj {found} is installed, raftalloc needs exactly {PYSYNCOBJ_VERSION}; "
            f"run: pip install pysyncobj=={PYSYNCOBJ_VERSION}"
        )
