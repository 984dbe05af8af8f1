"""The Raft protocol: pysyncobj's algorithm, and the objects that check and extend it.

Start with `adapter`, which wraps the library, and `core`, which connects the other objects to it.
Labels such as S1 and A2 refer to the defect table in docs/internals/consensus.md.
"""
