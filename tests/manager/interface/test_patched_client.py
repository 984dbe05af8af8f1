"""A program's patch on `manager.client` reaches the manager's own calls."""

from unittest import mock

import pytest

from raftalloc import Forbidden


@pytest.mark.parametrize("method", ["allocate", "renew", "release"])
def test_patched_method_is_used_until_the_patch_ends(embedded, method):
    def run_step():
        with manager.acquire(cpu=1) as allocation:
            allocation.renew()
        return allocation

    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 4})
        failure = mock.AsyncMock(side_effect=Forbidden("mocked"))
        with mock.patch.object(manager.client.allocator, method, failure), pytest.raises(Forbidden):
            run_step()
        assert run_step().success
