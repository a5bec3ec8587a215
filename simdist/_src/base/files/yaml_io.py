"""YAML parsing and serialization with YAML 1.2 scalar rules and resource limits.

PyYAML follows YAML 1.1, where ``1e-3`` is a string, ``no`` is false, ``010`` is eight and ``1:30`` is ninety. This
module resolves null, booleans and numbers by the YAML 1.2 core schema and treats all other scalars as strings. Tags and
duplicate keys are rejected.

Alias expansion and nesting depth are limited, so that a small file cannot exhaust memory or the stack.

The C parsers of PyYAML and ruamel.yaml are faster, but reject flow mappings such as ``{axes:[0]}`` and read ``a:``
before a no-break space as a string.
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from itertools import chain
from typing import Any

import yaml

from simdist._src.base.errors import InputError
from simdist._src.base.files.json_reader import MAX_INTEGER_DIGITS, MAX_NESTING_DEPTH
from simdist._src.base.settings.units import UNICODE_SPACES
from simdist._src.base.url_redaction import redact_data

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


class _Loader(yaml.SafeLoader):
    def __init__(self, text: str, where: str) -> None:
        super().__init__(text)
        self._where = where
        self._depth = 0
        self._aliased = 0

    def _error(self, source: Any, got: str, expected: str) -> InputError:
        return InputError(f"{self._where}, line {source.start_mark.line + 1}: got {got}; expected {expected}")

    def compose_node(self, parent: Any, index: Any) -> Any:
        event: Any = self.peek_event()  # type: ignore[no-untyped-call]  # PyYAML has no types for it
        if getattr(event, "tag", None) is not None:
            tag = event.tag.replace("tag:yaml.org,2002:", "!!", 1)
            raise self._error(
                event, f"the YAML tag {tag!r}", "plain data (strings, numbers, lists, sections): remove the tag"
            )
        self._depth += 1
        self._check_limits(self._depth, event)
        node: Any = super().compose_node(parent, index)
        if isinstance(event, yaml.AliasEvent):
            if node.end_mark is None:  # The aliased list or section is still open.
                raise self._error(event, f"*{event.anchor}, which refers to itself", "an alias of an earlier value")
            self._count_aliased(node, self._depth, event)
        self._depth -= 1
        return node

    def _count_aliased(self, node: yaml.Node, depth: int, event: Any) -> None:
        """Charge the values inside an aliased node to the limits, as if they were written out at ``depth``."""
        self._check_limits(depth, event)
        if not isinstance(node, yaml.ScalarNode):
            for child in chain.from_iterable(node.value) if isinstance(node, yaml.MappingNode) else node.value:
                self._aliased += 1
                self._count_aliased(child, depth + 1, event)

    def _check_limits(self, depth: int, event: Any) -> None:
        if depth > MAX_NESTING_DEPTH:
            raise self._error(event, f"more than {MAX_NESTING_DEPTH} levels of nested lists and sections", "fewer")
        if self._aliased > MAX_ALIASED_VALUES:
            got = f"aliases that expand to more than {MAX_ALIASED_VALUES:,} values"
            raise self._error(event, got, "fewer: write the values explicitly, or reduce the data")

    def construct_mapping(self, node: Any, deep: bool = False) -> dict[Hashable, Any]:
        mapping = super().construct_mapping(node, deep=deep)
        if len(mapping) < len(node.value):
            unseen = set(mapping)
            for key, _ in node.value:
                if (name := self.construct_object(key)) not in unseen:
                    raise yaml.MarkedYAMLError(problem=f"the key {name!r} is given twice", problem_mark=key.start_mark)
                unseen.remove(name)
        return mapping

    def construct_yaml_int(self, node: Any) -> int:
        if len(node.value) > MAX_INTEGER_DIGITS:
            expected = f"at most {MAX_INTEGER_DIGITS}, or quotes to make it a string"
            raise self._error(node, f"a number of {len(node.value):,} digits", expected)
        return int(node.value)


class _SpaceTolerantLoader(_Loader):
    """A YAML loader that treats Unicode spaces, and tabs other than indentation, as ordinary spaces between tokens."""

    def __init__(self, text: str, where: str) -> None:
        indents = re.finditer(r"^ *(\t)[ \t]*[^\s#]", text, re.MULTILINE)
        self._indenting_tabs = {indent.start(1) for indent in indents}
        super().__init__(text, where)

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
        return loader(text, where).get_single_data()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        line = f", line {mark.line + 1}" if mark else ""
        problem = " ".join(part for part in (error.context, error.problem) if part)
        if mark and text[mark.index : mark.index + 1] == "\t":
            problem = "the line is indented with a tab: use spaces"
        raise InputError(f"{where}{line}: got text that is not valid YAML ({problem}); expected 'key: value'") from None
    except yaml.reader.ReaderError as error:
        number = text.count("\n", 0, error.position) + 1
        raise InputError(
            f"{where}, line {number}: got the control character U+{error.character:04X}; expected text without it"
        ) from None


def dump_yaml(data: Any) -> str:
    """Return nested dicts, lists and scalars as YAML text that :func:`parse_yaml` reads back, keeping the key order.

    Credentials in URLs are masked, because the text ends up in run folders and terminal output.

    >>> parse_yaml(dump_yaml({"name": "1e5", "lr": 1e-05}), "a test")
    {'name': '1e5', 'lr': 1e-05}
    """
    text: str = yaml.dump(redact_data(data), Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=10_000)
    return text
