"""The pysyncobj methods that the adapter relies on match their reviewed versions."""

import hashlib
import inspect

import pytest
from pysyncobj import SyncObj
from pysyncobj.version import VERSION

from raftalloc.errors import ConfigError
from raftalloc.raft.protocol import version_check
from tests.raft.support.fingerprints import FINGERPRINTS

RELIED_ON = (
    SyncObj.__init__,
    SyncObj._SyncObj__applyLogEntries,
    SyncObj._SyncObj__connectedToAnyone,
    SyncObj._SyncObj__deleteEntriesFrom,
    SyncObj._SyncObj__doApplyCommand,
    SyncObj._SyncObj__getCurrentLogIndex,
    SyncObj._SyncObj__getCurrentLogTerm,
    SyncObj._SyncObj__getPrevLogIndexTerm,
    SyncObj._SyncObj__onNodeDisconnected,
    SyncObj._SyncObj__generateRaftTimeout,
    SyncObj._SyncObj__getEntries,
    SyncObj._SyncObj__onBecomeLeader,
    SyncObj._SyncObj__onMessageReceived,
    SyncObj._SyncObj__sendAppendEntries,
    SyncObj._SyncObj__sendNextNodeIdx,
    SyncObj._SyncObj__setCurrentTerm,
    SyncObj._SyncObj__setState,
    SyncObj._SyncObj__tryLogCompaction,
    SyncObj._applyCommand,
    SyncObj._checkCommandsToApply,
    SyncObj._doDestroy,
    SyncObj._onTick,
    SyncObj.transferLeadership,
)


def compute_fingerprints(methods):
    return {
        method.__qualname__: hashlib.sha256(inspect.getsource(method).encode()).hexdigest()[:16]
        for method in methods
    }


def find_changed_methods(methods):
    """Return the sorted names of changed, added and missing methods."""
    found = compute_fingerprints(methods)
    names = found.keys() | FINGERPRINTS.keys()
    return sorted(name for name in names if found.get(name) != FINGERPRINTS.get(name))


def test_methods_match_their_fingerprints():
    remedy = f"review these methods, then update FINGERPRINTS: {compute_fingerprints(RELIED_ON)}"
    assert find_changed_methods(RELIED_ON) == [], remedy


def test_the_pinned_version_is_installed():
    version_check.check_version(VERSION)


def test_other_version_is_refused_with_the_install_command():
    with pytest.raises(ConfigError, match=r"pip install pysyncobj==0\.3\.17"):
        version_check.check_version("0.3.18")


def test_a_changed_method_is_named():
    def other() -> None:
        """A method with a different body."""

    other.__qualname__ = SyncObj._onTick.__qualname__
    methods = tuple(other if method is SyncObj._onTick else method for method in RELIED_ON)
    assert find_changed_methods(methods) == [SyncObj._onTick.__qualname__]
