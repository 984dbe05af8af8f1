"""The `raftalloc` command-line tool, a client of the public API.

Start with `registry`, which maps command names to modules in `commands`. `connection` adds the
common options and maps errors to exit codes, `arguments` parses values, and `output` prints
results. `local_cluster` runs replicas as local processes.
"""
