"""The record of a started cluster's processes. After a rollback, earlier releases read it too."""

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftalloc.base.small_files import read_small_json, replace_file
from raftalloc.cli.replicas.process import Process
from raftalloc.config.clusters import RUN_FILE, locate_config
from raftalloc.errors import DataDirectoryError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class RunFile:
    """`data_dir` is the setting that the replicas were started with, or "" before release 0.8.0."""

    config: Path
    data_dir: str
    replicas: Mapping[str, Process]
    card_reporter: Process | None

    @classmethod
    def read(cls, directory: Path) -> RunFile | None:
        """Return None if the cluster is not started. Raises DataDirectoryError."""
        path = directory / RUN_FILE
        try:
            record = read_small_json(path)
            return cls(
                locate_config(directory, record["config"]),
                str(record.get("data_dir", "")),
                {name: Process.from_row(row) for name, row in record["replicas"].items()},
                Process.from_row(record["card_reporter"]) if "card_reporter" in record else None,
            )
        except FileNotFoundError:
            return None
        except (ValueError, KeyError, TypeError) as error:
            raise DataDirectoryError(
                f"{path} is damaged ({error}); remove it if none of its replicas are running"
            ) from error

    def write(self, directory: Path) -> None:
        record: dict[str, object] = {
            "config": str(self.config.resolve()),
            "data_dir": self.data_dir,
            "replicas": {name: process.to_row() for name, process in self.replicas.items()},
        }
        if self.card_reporter:
            record["card_reporter"] = self.card_reporter.to_row()
        directory.mkdir(parents=True, exist_ok=True)
        replace_file(directory / RUN_FILE, f"{json.dumps(record, indent=2)}\n".encode())
