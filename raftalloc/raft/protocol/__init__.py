"""The Raft protocol: pysyncobj's algorithm, and the objects that check and extend it.

Start with `adapter`, which wraps the library, and `core`, which connects the other objects to it.
docs/internals/consensus.md describes the design.

Defects of pysyncobj
--------------------

Labels such as S1 and A2 refer to these safety (S) and availability (A) defects of the library. Each names its
regression test, or the simulator's mutant that restores it.

    S1: A follower commits entries not matched against the leader's log. See `commit-unverified`.
    S2: A follower truncates acknowledged entries without a conflict. See `always-truncate`.
    S3: Stale responses count in a later term or undo progress. See `no-response-term-check`,
        `stale-response-rewinds`.
    S4: Log, term and vote can be lost on restart. See `vote-not-persisted`.
    S5: Nothing is synced. See `no-sync`, `send-before-sync`, `unsynced-entry-counts`, `keepalive-acknowledges`.
    S6: A crash during compaction truncates the log. See `tests/raft/wal/test_journal_crash.py`.
    S7: The commit index can exceed the log after power loss. See `tests/raft/wal/test_journal.py`.
    S8: A damaged snapshot yields an empty state; log corruption goes undetected. See
        `tests/raft/wal/test_journal_corruption.py`, `leads-without-state`.
    S9: Membership changes can overlap. See `concurrent-config-changes`.
    S10: Messages from a replaced connection are processed. See `tests/raft/transport/test_tcp.py`.
    S11: An exception causes an entry to be applied again. See `tests/raft/test_syncobj.py`.
    S12: A duplicated vote counts twice. See `duplicate-vote-counts`.
    S13: Installing a snapshot drops later acknowledged entries. See `snapshot-clears-log`.
    S14: An older snapshot replaces a newer one. See `older-snapshot-wins`.
    S15: The forked snapshot writer can hang or outlive its parent. We do not fork.
    S16: After a restart, a forwarded response can match the wrong command. See
        `tests/raft/protocol/test_proposals.py`.
    S17: Replay can call a different method after an upgrade. See `tests/cluster/test_upgrade.py`.
    A1: An isolated leader serves stale reads for 30 seconds. See `no-check-quorum`, `read-without-quorum`.
    A2: A rejoining replica deposes a healthy leader. See `no-pre-vote`.
    A3: Log repair goes back one entry per heartbeat; compaction restarts transfers. See
        `tools/simulation/schedules/raft.py`, `compaction-restarts-transfer`.
    A4: Some entries near or above the batch size stall a follower. See `tests/raft/test_syncobj.py`.
    A5: A failed accept closes the listener; a flood blocks commits. See
        `tests/raft/transport/test_untrusted_peers.py`.
    A6: The log is unlocked, limited to 4 GB, and raises SIGBUS on a full disk. See
        `tests/raft/wal/test_journal.py`.
    A7: Sending a vote request closes an idle connection. See `tests/raft/transport/test_tcp.py`.
    A8: Send buffers and apply time are unbounded. See `no-flow-control`,
        `tests/raft/node/test_backpressure.py`.
    A9: Leadership goes to a replica that has received the log but not applied it. See `lagging-successor`,
        `lagging-replica-campaigns`.
"""
