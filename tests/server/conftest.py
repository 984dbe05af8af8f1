"""Fixtures for the server tests."""

import logging
from typing import TYPE_CHECKING

import pytest

from tests.server.support.workers import forked_workers  # noqa: F401 - autouse

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Restore the logging configuration, which the daemon changes for the whole process."""
    root, package = logging.getLogger(), logging.getLogger("raftalloc")
    before = root.handlers[:], root.level, package.level
    yield
    root.handlers[:], root.level, package.level = before
