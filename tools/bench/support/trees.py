"""Run replicas from another source tree, to compare the working tree with a release in one run."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

from raftalloc.cli.local_cluster import LocalCluster
from tools.support import releases


def release_tree(version: str, directory: Path) -> Path:
    """Return the source of a release. It is kept in `directory`, with its compiled kernel."""
    tree = directory / f"release-{version}"
    if not tree.exists():
        releases.extract(version, tree)
        (tree / "numba.py").unlink()  # This stub would disable the fast path.
        compile_kernel = "from raftalloc.core.fastpath.kernel import KERNEL; KERNEL.load()"
        subprocess.run([sys.executable, "-c", compile_kernel], cwd=tree, check=True)
    return tree


def cluster_type(tree: Path) -> type[LocalCluster]:
    """Return a type of cluster whose replicas run the `raftalloc` package in `tree`."""

    class TreeCluster(LocalCluster):
        def start(self, *replica_ids: str) -> list[str]:
            path = os.pathsep.join(filter(None, [str(tree), os.environ.get("PYTHONPATH")]))
            with mock.patch.dict(os.environ, PYTHONPATH=path, PYTHONSAFEPATH="1"):
                return super().start(*replica_ids)

    return TreeCluster
