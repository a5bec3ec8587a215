"""YAML scalars, located errors, and the limits on aliases and nesting."""

from __future__ import annotations

import math

import pytest

from simdist._src.base.files.json_reader import MAX_NESTING_DEPTH
from simdist._src.base.files.yaml_io import MAX_ALIASED_VALUES, parse_yaml
from simdist.errors import InputError

STRINGS = ["no", "on", "2024-01-01", "1:30", "1_000", "0x10", "=", "s3://a/b"]
NUMBERS = {"1e-3": 0.001, ".5E3": 500.0, "1.": 1.0, "-.Inf": -math.inf, "010": 10}


@pytest.mark.parametrize(("text", "expected"), [*zip(STRINGS, STRINGS, strict=True), *NUMBERS.items()])
def test_scalars(text: str, expected: object) -> None:
    (value,) = parse_yaml(f"{{a:[{text}]}}", "f.yaml")["a"]
    assert (value, type(value)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: 1\nb: 2\n'b': 3\nc: 4", "line 3: .*the key 'b' is given twice"),
        ("a: 1\nb: !!str 2", "line 2: .*tag '!!str'"),
        ("a: &a\n  b: [*a]", r"line 2: .*\*a, which refers to itself"),
        ("a: 1\nb: \x1b[0m\n", r"line 2: .*U\+001B"),
        ("a: 1\n[b]: 2", "line 2: .*unhashable"),
    ],
)
def test_errors_name_the_file_and_line(text: str, message: str) -> None:
    with pytest.raises(InputError, match=rf"^f\.yaml, {message}"):
        parse_yaml(text, "f.yaml")


def test_aliases_may_expand_up_to_the_limit() -> None:
    # Each alias adds a key, a list and 998 items.
    text = f"a: &a {{k: {[0] * 998}}}\nb: [{'*a, ' * (MAX_ALIASED_VALUES // 1000)}]\nc: &c [0]\n"
    assert parse_yaml(text, "f.yaml")["b"][-1] == {"k": [0] * 998}
    with pytest.raises(InputError, match=r"line 4: .*aliases"):
        parse_yaml(text + "d: *c", "f.yaml")


@pytest.mark.parametrize("inner", ["[0]", "*a"])
def test_nesting_limit_includes_aliased_values(inner: str) -> None:
    def nest(lists: int) -> str:
        return f"a: &a [0]\nb: {'[' * lists}{inner}{']' * lists}"

    lists = MAX_NESTING_DEPTH - 3  # The document, the inner list and its item take a level each.
    assert str(parse_yaml(nest(lists), "f.yaml")["b"]).count("[") == lists + 1
    with pytest.raises(InputError, match=r"line 2: .*levels"):
        parse_yaml(nest(lists + 1), "f.yaml")
