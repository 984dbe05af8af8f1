"""Record the release's names and schemas, and one encoded example of each command and event."""

import json
import sys
from base64 import b64encode
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

import raftalloc
from raftalloc.core.codec.entries import encode_entry, encode_events
from raftalloc.core.model.rules import RULES
from tests.compat import surface
from tests.core.support import specimens


def describe_surface() -> dict[str, object]:
    sections = {section.__name__: section() for section in surface.SECTIONS}
    rules = {
        version: [name for name, is_on in asdict(named).items() if is_on]
        for version, named in RULES.items()
    }
    return {**sections, "exports": sorted(raftalloc.__all__), "rules": rules}


def describe_records() -> dict[str, object]:
    encoded = {
        "commands": b64encode(encode_entry(specimens.entry())).decode(),
        "events": b64encode(encode_events(specimens.event_records())).decode(),
    }
    with patch.object(surface, "load", return_value=encoded):
        return {
            **encoded,
            "command_fingerprints": surface.command_fingerprints(),
            "event_rendering": surface.event_rendering(),
        }


def write_sections(path: Path, sections: dict[str, object]) -> None:
    """Write a JSON object with one line per section."""
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in sections.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    output = Path(sys.argv[1])
    output.mkdir()
    write_sections(output / "surface.json", describe_surface())
    write_sections(output / "records.json", describe_records())
