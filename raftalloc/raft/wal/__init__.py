"""Raft's write-ahead log (WAL).

Start with `journal`. `records` and `segments` define the format, `writer` appends and `recovery`
reads it back.
"""
