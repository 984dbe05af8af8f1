"""Parts of the controller with mocked collaborators, for tests that need no cluster."""

from collections import Counter
from unittest.mock import AsyncMock, Mock

from raftalloc.integrations.kubernetes.scheduling.supervisor import Supervisor


def build_supervisor(view):
    return Supervisor(
        view,
        Mock(),
        Counter(),
        Mock(),
        preemptors=Mock(),
        update_node=AsyncMock(),
        reconcile=Mock(),
    )
