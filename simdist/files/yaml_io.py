"""YAML parsing and serialization with YAML 1.2 scalar rules and resource limits.

PyYAML follows YAML 1.1, where ``1e-3`` is a string, ``no`` is false, ``010`` is eight and ``1:30`` is ninety. This
module resolves null, booleans and numbers by the YAML 1.2 core schema and treats all other scalars as strings. Tags and
duplicate keys are rejected.

Alias expansion and nesting depth are limited, so that a small file cannot exhaust memory or the stack.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Any, NamedTuple

import yaml

from simdist.errors import InputError
from simdist.files.json_reader import MAX_INTEGER_DIGITS, MAX_NESTING_DEPTH
from simdist.settings.units import UNICODE_SPACES
from simdist.url_redaction import redact_data

#: Maximum number of extra values that aliases may expand to; enough for 1,000 links that share a set of attributes.
MAX_ALIASED_VALUES = 100_000

_SCALARS = [
    ("tag:yaml.org,2002:null", re.compile(r"^(?:~|null|Null|NULL|)$"), ["~", "n", "N", ""]),
    ("tag:yaml.org,2002:bool", re.compile(r"^(?:true|True|TRUE|false|False|FALSE)$"), list("tTfF")),
    ("tag:yaml.org,2002:int", re.compile(r"^[-+]?[0-9]+$"), list("-+0123456789")),
    (
        "tag:yaml.org,2002:float",
        re.compile(
            r"^(?:[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?|[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN))$"
        ),
        list("-+0123456789."),
    ),
]


class _UnsupportedYamlError(Exception):
    """Raised for valid but unsupported YAML, such as a tag. It holds what was found, what was expected and the line."""

    def __init__(self, got: str, expected: str, mark: Any) -> None:
        super().__init__(got)
        self.got = got
        self.expected = expected
        self.line = mark.line + 1


class _Extent(NamedTuple):
    """The size of a YAML node after alias expansion: its number of values (including itself) and its depth."""

    values: int
    levels: int


class _Loader(yaml.SafeLoader):
    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._level = 0
        self._aliased = 0
        #: Holds only fully composed nodes, so an alias to a node that is missing here is inside that node (recursive).
        self._extents: dict[yaml.Node, _Extent] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        event: Any = self.peek_event()  # type: ignore[no-untyped-call]  # PyYAML has no types for it
        if getattr(event, "tag", None) is not None:
            tag = event.tag.replace("tag:yaml.org,2002:", "!!", 1)
            raise _UnsupportedYamlError(
                f"the YAML tag {tag!r}",
                "plain data (strings, numbers, lists, sections): remove the tag",
                event.start_mark,
            )
        self._level += 1
        self._check_level(self._level, event)
        node: Any = super().compose_node(parent, index)
        if isinstance(event, yaml.AliasEvent):
            self._check_alias(node, event)
        else:
            is_mapping = isinstance(node, yaml.MappingNode)
            items = [] if isinstance(node, yaml.ScalarNode) else node.value
            extents = [self._extents[child] for item in items for child in (item if is_mapping else (item,))]
            self._extents[node] = _Extent(
                1 + sum(child.values for child in extents), 1 + max((child.levels for child in extents), default=0)
            )
        self._level -= 1
        return node

    def _check_alias(self, node: yaml.Node, event: Any) -> None:
        extent = self._extents.get(node)
        if extent is None:
            raise _UnsupportedYamlError(
                f"*{event.anchor}, which refers to itself", "an alias of an earlier value", event.start_mark
            )
        self._check_level(self._level + extent.levels - 1, event)
        self._aliased += extent.values - 1
        if self._aliased > MAX_ALIASED_VALUES:
            raise _UnsupportedYamlError(
                f"aliases that expand to more than {MAX_ALIASED_VALUES:,} values",
                "fewer: write the values explicitly, or reduce the data",
                event.start_mark,
            )

    def _check_level(self, level: int, event: Any) -> None:
        if level > MAX_NESTING_DEPTH:
            raise _UnsupportedYamlError(
                f"more than {MAX_NESTING_DEPTH} levels of nested lists and sections", "fewer", event.start_mark
            )

    def construct_mapping(self, node: Any, deep: bool = False) -> dict[Hashable, Any]:
        seen = set()
        for key, _ in node.value:
            value = self.construct_object(key, deep=True)
            # The base class reports unhashable keys.
            if isinstance(value, Hashable) and value in seen:
                raise yaml.constructor.ConstructorError(None, None, f"the key {value!r} is given twice", key.start_mark)
            if isinstance(value, Hashable):
                seen.add(value)
        return super().construct_mapping(node, deep=deep)

    def construct_yaml_int(self, node: Any) -> int:
        text = self.construct_scalar(node)
        if len(text) > MAX_INTEGER_DIGITS:
            raise _UnsupportedYamlError(
                f"a number of {len(text):,} digits",
                f"at most {MAX_INTEGER_DIGITS}, or quotes to make it a string",
                node.start_mark,
            )
        return int(text)

    def construct_yaml_float(self, node: Any) -> float:
        text = str(self.construct_scalar(node))
        return float(text.lower().replace(".inf", "inf").replace(".nan", "nan"))


class _SpaceTolerantLoader(_Loader):
    """A YAML loader that treats Unicode spaces, and tabs other than indentation, as ordinary spaces between tokens."""

    def __init__(self, text: str) -> None:
        indents = re.finditer(r"^ *(\t)[ \t]*[^\s#]", text, re.MULTILINE)
        self._indenting_tabs = {indent.start(1) for indent in indents}
        super().__init__(text)

    def peek(self, index: int = 0) -> str:
        position = self.pointer + index
        character: str = self.buffer[position]
        if character == "\t" and (self.flow_level or position not in self._indenting_tabs):
            return " "
        return " " if character in UNICODE_SPACES else character


class _Dumper(yaml.SafeDumper):
    # Keeps the YAML 1.1 resolvers too, so that a string that either version would misread is quoted.

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, data: str) -> yaml.ScalarNode:
        # PyYAML folds Unicode line breaks into spaces in every style except double quotes.
        style = None if data.isprintable() else '"'
        return self.represent_scalar("tag:yaml.org,2002:str", data, style=style)


_Loader.yaml_implicit_resolvers = {}  # Drop the YAML 1.1 resolvers.
for _tag, _pattern, _first in _SCALARS:
    _Loader.add_implicit_resolver(_tag, _pattern, _first)
    _Dumper.add_implicit_resolver(_tag, _pattern, _first)
_Dumper.add_representer(str, _Dumper.represent_text)
_Loader.add_constructor("tag:yaml.org,2002:int", _Loader.construct_yaml_int)
_Loader.add_constructor("tag:yaml.org,2002:float", _Loader.construct_yaml_float)


def parse_yaml(text: str, where: str) -> Any:
    """Parse a YAML string; ``where`` identifies its source in error messages.

    Raises:
        InputError: for invalid YAML, a tag, a duplicate key, or data that exceeds the size limits.

    >>> parse_yaml("{lr: 1e-3, name: no, at: 10:30}", "a test")
    {'lr': 0.001, 'name': 'no', 'at': '10:30'}
    """
    text = text.removeprefix("\ufeff")  # byte order mark
    loader = _SpaceTolerantLoader if re.search(f"[\t{UNICODE_SPACES}]", text) else _Loader
    try:
        return yaml.load(text, Loader=loader)
    except _UnsupportedYamlError as error:
        raise InputError(f"{where}, line {error.line}: got {error.got}; expected {error.expected}") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line = f", line {mark.line + 1}" if mark else ""
        problem = " ".join(part for part in (error.context, error.problem) if part)
        if mark and text[mark.index : mark.index + 1] == "\t":
            problem = "the line is indented with a tab: use spaces"
        raise InputError(f"{where}{line}: got text that is not valid YAML ({problem}); expected 'key: value'") from None
    except yaml.YAMLError as error:
        raise InputError(f"{where}: got text that is not valid YAML ({error}); expected 'key: value'") from None


def dump_yaml(data: Any) -> str:
    """Return nested dicts, lists and scalars as YAML text that :func:`parse_yaml` reads back, keeping the key order.

    Credentials in URLs are masked, because the text ends up in run folders and terminal output.

    >>> parse_yaml(dump_yaml({"name": "1e5", "lr": 1e-05}), "a test")
    {'name': '1e5', 'lr': 1e-05}
    """
    text: str = yaml.dump(redact_data(data), Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=10_000)
    return text
