"""One replica, served over gRPC and HTTP or embedded in another process.

Start with `main` (the daemon) or `embedded`; both build the replica with `wiring`. A call passes
through `transport` to one of the `servicers`, which uses `convert` to translate between API
messages and the core. Historical and expensive reads run in the `worker` subprocess.
"""

import os

# gRPC logs every failed handshake to stderr, which would let unauthenticated peers fill the disk.
# It reads this variable at import time.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
# With 2 MB huge pages, all columns of a table reach a new page at the same row. The event loop then
# stalls for about 100 ms while the kernel zeroes the pages.
os.environ.setdefault("NUMPY_MADVISE_HUGEPAGE", "0")
