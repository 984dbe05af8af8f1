"""Keep the user's shell settings and clusters away from the tests and their child processes."""

import contextlib
import locale
import os
import re
import tempfile
import time
from urllib.request import getproxies_environment

import pytest

from raftalloc.config import clusters

WANTS_NO_COLOR = bool(os.environ.get("NO_COLOR"))
"""The user's choice, which still applies to pytest's own report."""
_SAVED_PREFIX = "PYTEST_SAVED_"
_PROXY_SCHEMES = ("http", "https", "all", "no")

_INHERITED = re.compile(
    r"""
    PATH | HOME | USER | LOGNAME | TMPDIR | XDG_CACHE_HOME | \w*LD_\w+
    | CI | TRACES | NODE_PATH | NUMBA_CACHE_DIR | PYTEST_\w+ | COVERAGE_\w+
    | PYTHON(HOME|PATH|HASHSEED|PYCACHEPREFIX|DONTWRITEBYTECODE)
    | PIP_\w+ | SSL_CERT_\w+
    """,
    re.VERBOSE,
)
"""An allowlist, because libraries read many others: colours, widths, proxies, API keys and collectors."""

_FIXED = {
    "LANG": "C.UTF-8",
    "TZ": "UTC",
    "TERM": "xterm",
    "PYTHONUTF8": "1",
    # Observer errors are fatal in tests, also in the replicas that they start.
    "RAFTALLOC_STRICT_OBSERVERS": "1",
    # Otherwise every child process that imports NumPy starts a pool of spinning threads.
    "OPENBLAS_NUM_THREADS": "1",
}


def isolate_environment():
    """Replace the environment. Call this before importing a library that reads it."""
    for scheme, value in getproxies_environment().items():
        os.environ[_SAVED_PREFIX + scheme] = value
    for name in list(os.environ):
        if not _INHERITED.fullmatch(name):
            del os.environ[name]
    os.environ.update(_FIXED)
    time.tzset()
    with contextlib.suppress(locale.Error):
        locale.setlocale(locale.LC_CTYPE, "")
    os.environ["TMPDIR"] = tempfile.tempdir = _temporary_root()


def user_proxies():
    """Return the user's proxy variables, for a child process that downloads a package."""
    return {
        f"{scheme}_proxy": os.environ.get(_SAVED_PREFIX + scheme, "") for scheme in _PROXY_SCHEMES
    }


def _temporary_root():
    """Return a directory for temporary files, from which a client's upward search finds no cluster."""
    for root in (tempfile.gettempdir(), "/tmp", "/var/tmp"):
        with tempfile.TemporaryDirectory(dir=root) as probe, contextlib.chdir(probe):
            nearest = clusters.find_local_directory()
            if not clusters.is_started(nearest):
                return root
    raise pytest.UsageError(
        f"the tests would find your cluster in {nearest}; "
        f"set TMPDIR to a directory outside {nearest.parent}, or stop that cluster"
    )
