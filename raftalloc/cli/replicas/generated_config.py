"""Write the configuration of a cluster whose user has listed no replicas."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.base.small_files import replace_file
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.config.clusters import GENERATED_CONFIG, follow_move
from raftalloc.config.document import Document
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping

FIRST_PORTS: Final = {"grpc": 7001, "raft": 7101, "http": 7201}


def render_config(
    replicas: int,
    cluster_id: str,
    *,
    any_ports: bool,
    settings: Mapping[str, Mapping[str, int | str]],
    include: Path | None,
) -> str:
    if replicas not in (1, 3, 5):
        raise ConfigError(f"{replicas} replicas: the cluster size must be 1, 3 or 5")
    names = list(FIRST_PORTS)
    if any_ports:
        free = free_ports(replicas * len(names))
    else:
        free = [FIRST_PORTS[name] + row for row in range(replicas) for name in names]
    lines = [_include_line(include)] if include else []
    lines += ["[cluster]", f'id = "{cluster_id}"', ""]
    for section, options in {"storage": {"data_dir": "data"}, **settings}.items():
        lines += [
            f"[{section}]",
            *(f"{key} = {json.dumps(value)}" for key, value in options.items()),
            "",
        ]
    for row in range(replicas):
        lines.append(f"[replicas.n{row + 1}]")
        lines += [
            f'{name} = "{HOST}:{free[row * len(names) + column]}"'
            for column, name in enumerate(names)
        ]
        lines.append("")
    return "\n".join(lines)


def update_include(directory: Path) -> None:
    """Point the configuration at its included file, if both have moved with the project's folder."""
    path = directory / GENERATED_CONFIG
    try:
        old = Path(Document.read(path).values["include"])
    except ConfigError, KeyError, TypeError:
        return
    if old.is_absolute() and (new := follow_move(directory, old)) != old:
        text = path.read_text(encoding="utf-8")
        replace_file(path, text.replace(_include_line(old), _include_line(new)).encode())


def _include_line(path: Path) -> str:
    return f"include = {json.dumps(str(path), ensure_ascii=False)}"
