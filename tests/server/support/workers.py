"""A fixture that makes worker processes start quickly. Import it into a conftest.py."""

import pytest

from raftalloc.runtime.system import SystemSpawn
from tools.support import fork_server


@pytest.fixture(scope="module", autouse=True)
def forked_workers():
    """Fork the workers of in-process replicas. Daemons still start theirs as in production."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SystemSpawn, "start_child", fork_server.start_child)
        yield
