"""The Raft algorithm, as mixins that `raft.syncobj` combines with pysyncobj's `SyncObj`.

Start with `quorum` (elections and commit), `handlers` (incoming messages) and `replication`.

The mixins form one object, so member names must be unique across them, except for overrides. Names
that start with `_SyncObj__` are private members of pysyncobj. Labels such as S1 and A2 refer to the
defect table in docs/internals/consensus.md.
"""
