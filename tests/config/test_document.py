import gzip
import json
from functools import partial

import pytest

from raftalloc.config.document import FILE_BYTES_MAX, Document, count_values
from raftalloc.config.syntax import VALUES_MAX
from raftalloc.config.writer import to_toml, to_yaml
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
LONG_COMMENT = f"# {'é' * (1 << 20)}\n"
INVALID = {
    "space.toml": ("a = 1\nb =\u00a02\n", r":2: .*U\+00A0 NO-BREAK SPACE"),
    "indent.toml": ('a = "#\u00a0"\nb = ["#",\u00a0"c"]\n', ":2: has a no-break space"),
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
    "aliases.yaml": (ALIASES, "too many values; use at most 100000"),
    "cycle.yaml": ("a: &a {<<: *a}\n", "nested too deeply"),
    "deep.yaml": ("a:\n" + "- " * 5_000, "nested too deeply"),
    "deep.toml": ("a = " + "[" * 5_000, "nested too deeply"),
    "dotted.toml": ("a." * 100_000 + "a = 1", "nested too deeply"),
    "escaped.toml": ('"\\"".' + "a." * 20_000 + "a = 1", "nested too deeply"),
    "indented.toml": (" " * 100 + "[" + "'a' . " * 20_000 + "a]", "nested too deeply"),
    "text.yaml": (f"a: &a {'x' * 99_000}\nb: [{'*a,' * 300}]", "too many values"),
    "keys.yaml": (f"a: &a\n  ? {'x' * 99_000}\n  : 1\nb: [{'*a,' * 300}]", "too many values"),
    "values.toml": ("a = [" + "1," * 500_000 + "]", "too many values"),
    "values.yaml": (f"a: &a [{'1,' * 999}]\nb: [{'*a,' * 501}]\n{LONG_COMMENT}", "at most 500000"),
    "tables.toml": ("[a.b]\n" * 100_001, "too many tables"),
    "digits.toml": ("a = 1\nb = 0." + "1" * 20_000, ":2: has a number that is too long"),
    "huge.yaml": (f"{LONG_COMMENT}a: 1\nb: c: d\n", ":3: mapping values are not allowed"),
    "control.yaml": (f"{LONG_COMMENT}a: \x01\n\n\n", ":2: control characters are not allowed"),
    "merges.yaml": ("a: {<<: {}, <<: {}}\n", "'<<' is set twice"),
    "deep.json": ('{"a":' * 200_000, "nested too deeply"),
    "hex.toml": ("a = 0x" + "f" * 5_000, ":1: a: is out of range"),
    "long-key.toml": ("a = 1\n" + "k" * 2_000 + " = 1", ":2: k+: is too long"),
    "large.yaml": ("# é\n" * 20_000 + "a: {b:1}\n", ":20001: 'b:1' is read as a key without"),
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


@pytest.mark.parametrize("padding", [0, 100_000, 1 << 20])
def test_json_with_escaped_emoji_is_read_as_written(padding):
    values = {"team\U0001f680": {"note": "lift-off \\\U0001f680", "text": "\\ud83d\\ude80"}}
    assert parse_yaml("f.json", json.dumps(values) + " " * padding)[0] == values


def test_an_endless_file_is_refused():
    with pytest.raises(ConfigError, match="is larger than"):
        Document.read("/dev/zero")


def test_only_an_unquoted_key_merges(tmp_path):
    document = read(tmp_path / "f.yaml", "a: &a {x: 1}\nb: {'<<': y, <<: *a}\nc: {\"<<\": *a}")
    assert document.values == {"a": {"x": 1}, "b": {"x": 1, "<<": "y"}, "c": {"<<": {"x": 1}}}


WRITERS = {"f.yaml": to_yaml, "f.toml": to_toml, "f.json": partial(json.dumps, indent=2)}
MISLEADING = (
    "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
    "\u00a0\u200b\u2028\u2060\ufeff\U000e0041“”"
)
READABLE = ("München", "東京", "שלום", "می\u200cشود", "क्\u200dष")


@pytest.mark.parametrize("name", WRITERS)
def test_odd_names_are_written_safely_and_read_back(tmp_path, name):
    names = ["<<", *READABLE, *(f"{each}a\\{each}'b" for each in MISLEADING), "é \u202e" * 60]
    values = {"nodes": {each: {"attributes": {each: each}, "gpu_model": [each]} for each in names}}
    text = WRITERS[name](values)
    assert not set(text) & set(MISLEADING)
    assert name == "f.json" or all(each in text for each in READABLE)
    assert read(tmp_path / name, text).values == values


@pytest.mark.parametrize("name", WRITERS)
def test_an_export_of_10000_nodes_is_within_the_limits(name):
    attributes = {f"example.com/label-{number}": "v" * 20 for number in range(20)}
    node = {"cpu": 64, "memory": 512, "gpu": 8, "gpu_model": "H100", "attributes": attributes}
    values = {"nodes": {"node-00001": node}}
    assert 10_000 * len(WRITERS[name](values)) <= FILE_BYTES_MAX
    assert 10_000 * count_values(values) <= VALUES_MAX


def test_a_large_file_may_have_more_values(tmp_path, monkeypatch):
    monkeypatch.setattr("raftalloc.config.yaml_reader.SMALL_VALUES_MAX", 100)
    text = f"a: &a [{'1,' * 20}]\nb: [{'*a,' * 20}]\n"
    with pytest.raises(ConfigError, match="too many values"):
        read(tmp_path / "f.yaml", text)
    assert count_values(read(tmp_path / "f.yaml", text + LONG_COMMENT).values) == 443
