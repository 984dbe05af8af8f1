from __future__ import annotations

import gzip
import json

import pytest

from raftalloc.config.document import Document
from raftalloc.config.yaml_reader import parse_yaml
from raftalloc.errors import ConfigError

FORMATS = {
    "f.toml": '# note\n[a]\nb = "x"\n',
    "f.yaml": "# note\na:\n  b: x\n",
    "f.conf": "# note\na:\n  b: x\n",
    "f.json": '{\n\t"a": {\n\t\t"b": "x"}}\n',
}
ENCODINGS = {
    "plain": str.encode,
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
}
ALIASES = "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 9}]\n" for n in range(9))
INVALID = {
    "space.toml": ("a = 1\nb =\u00a02\n", r":2: .*U\+00A0 NO-BREAK SPACE"),
    "quotes.toml": ("a = “x”\n", "LEFT DOUBLE QUOTATION MARK"),
    "key.yaml": ("a:\n  risk\u200b: 1\n", ":2: .*ZERO WIDTH SPACE"),
    "space.yaml": ("a:\n  b:\u00a01\n  c: 2\n", ":2: .*NO-BREAK SPACE"),
    "half.json": ('{"a": "\\ud83d"}', ":1: has half of an escaped character"),
    "colon.yaml": ("a: {b:1}\n", ":1: 'b:1' is read as a key without a value"),
    "comma.yaml": ("a:\n  b: {c: 5,000}\n", ":2: '000' is read as a key.*quote numbers"),
    "fence.yaml": ("```yaml\na: 1\n```\n", ":1: is a Markdown code fence"),
    "fence.toml": ("a = 1\n```\n", ":2: is a Markdown code fence"),
    "tab.yaml": ("a:\n\tb: 1\n", ":2: .*not tabs"),
    "twice.yaml": ("a: 1\na: 2\n", ":2: 'a' is set twice"),
    "tag.yaml": ("a: !env HOME\n", "not supported"),
    "list.yaml": ("- a\n", "not a mapping"),
    "two.yaml": ("a: 1\n---\nb: 1\n", ":2: expected a single document"),
    "aliases.yaml": (ALIASES, "too many values"),
    "cycle.yaml": ("a: &a {<<: *a}\n", "nested too deeply"),
    "deep.yaml": ("a:\n" + "- " * 5_000, "nested too deeply"),
    "deep.toml": ("a = " + "[" * 5_000, "nested too deeply"),
    "dotted.toml": ("a." * 100_000 + "a = 1", "nested too deeply"),
    "escaped.toml": ('"\\"".' + "a." * 20_000 + "a = 1", "nested too deeply"),
    "indented.toml": (" " * 100 + "[" + "'a' . " * 20_000 + "a]", "nested too deeply"),
    "values.toml": ("a = [" + "1," * 500_000 + "]", "too many values"),
    "values.yaml": ("a: [" + "1," * 500_000 + "]", "too many values"),
    "deep.json": ('{"a":' * 200_000, "nested too deeply"),
    "hex.toml": ("a = 0x" + "f" * 5_000, ":1: a: is out of range"),
    "long-key.toml": ("a = 1\n" + "k" * 2_000 + " = 1", ":2: k+: is too long"),
    "large.yaml": ("# é\n" * 20_000 + "a: {b:1}\n", ":20001: 'b:1' is read as a key without"),
    "large.toml": (b"#" * (2 << 20), "larger than"),
    "packed.gz": (gzip.compress(b"a = 1"), "save it as UTF-8, uncompressed"),
    "utf-16.toml": ("a = 1".encode("utf-16"), ":1: is not UTF-8 text; save it as UTF-8"),
    "cp1252.toml": ("a = 1\n# café".encode("cp1252"), ":2: is not UTF-8 text; save it as UTF-8"),
}


def read(path, data):
    path.write_bytes(data.encode() if isinstance(data, str) else data)
    return Document.read(path)


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("name", FORMATS)
def test_formats_and_encodings_give_the_same_values_and_lines(tmp_path, name, encoding):
    document = read(tmp_path / name, ENCODINGS[encoding](FORMATS[name]))
    assert document.values == {"a": {"b": "x"}}
    assert document.find_line(("a", "b")) == document.find_line(("a.b", "absent")) == 3


@pytest.mark.parametrize("name", INVALID)
def test_errors_name_the_cause(tmp_path, name):
    data, message = INVALID[name]
    with pytest.raises(ConfigError, match=message):
        read(tmp_path / name, data)


def test_toml_lines_are_found_past_strings_and_comments(tmp_path):
    lines = [
        "a = '''",
        "[x] = " + "y." * 40 + "''' # [",
        "b = [",
        *['  "]\\"",'] * 50,
        "]",
        '[[t."="]]',
        "[x]",
        "c.d = {e = 1}",
    ]
    document = read(tmp_path / "f.toml", "\n".join(lines))
    paths = [("a",), ("b",), ("t", "="), ("x",), ("x", "c"), ("x", "c", "d", "e")]
    assert list(map(document.find_line, paths)) == [1, 3, 55, 56, 57, 57]


@pytest.mark.parametrize(
    "text", ["é: &a {x: off, y: '1', z: , w: 010}\nb: {<<: [*a, {x: 2, v: 3}]}\nc:\n", "a: {b:}\n"]
)
def test_large_yaml_is_read_like_small_yaml(tmp_path, text):
    small = read(tmp_path / "small.yaml", text)
    large = read(tmp_path / "large.yaml", text + "# comment\n" * 10_000)
    assert (large.values, large.lines) == (small.values, small.lines)


def test_ambiguous_yaml_scalars_stay_text(tmp_path):
    document = read(tmp_path / "f.yaml", "7: [off, 010, 1:30, 12.10, '2', 2, 0.5, True, ~]")
    assert document.values == {"7": ["off", "010", "1:30", "12.10", "2", 2, 0.5, True, None]}


def test_own_keys_override_merged_ones(tmp_path):
    document = read(tmp_path / "f.yaml", "a: &a {x: 1, y: 1}\nb: {y: 2, <<: *a}")
    assert document.values["b"] == {"x": 1, "y": 2}


def test_flow_mappings_may_have_empty_values(tmp_path):
    document = read(tmp_path / "f.yaml", "e: &e ''\na: {b: , c: '', d: *e, f: {}}")
    assert document.values["a"] == {"b": None, "c": "", "d": "", "f": {}}


@pytest.mark.parametrize("padding", [0, 100_000])
def test_json_with_escaped_emoji_is_read_as_written(padding):
    values = {"team\U0001f680": {"note": "lift-off \U0001f680"}}
    assert parse_yaml("f.json", json.dumps(values) + " " * padding)[0] == values
