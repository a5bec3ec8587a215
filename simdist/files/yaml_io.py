"""YAML without surprises, read and written by the same rules.

PyYAML follows YAML 1.1, where ``1e-3`` is a text, ``no`` is false, ``010`` is eight and ``1:30`` is ninety. Here
plain words become null, booleans and numbers as in the YAML 1.2 core schema; everything else is text. Tags are
refused, since a scenario is data; so are keys that are given twice.

What a text unfolds to is bounded, so that a few hundred bytes can neither fill the memory (aliases of aliases) nor
exhaust the stack (lists within lists).
"""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Any, NamedTuple

import yaml

from simdist.credentials import redact_data
from simdist.errors import InputError
from simdist.files.json_reader import DEEPEST, LONGEST_NUMBER
from simdist.units import UNICODE_SPACES

#: values that aliases may stand for in all, beyond one each: a profile of links that a thousand lines share
MOST_ALIASED = 100_000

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


class _Refused(Exception):
    """Valid YAML that is no data for us: what was got, what was expected, and where."""

    def __init__(self, got: str, expected: str, mark: Any) -> None:
        super().__init__(got)
        self.got, self.expected, self.line = got, expected, mark.line + 1


class _Extent(NamedTuple):
    """How much a node unfolds to: values in it, itself counted, and levels."""

    values: int
    levels: int


class _Loader(yaml.SafeLoader):
    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._level = 0
        self._aliased = 0
        #: of every node that is complete
        self._extents: dict[yaml.Node, _Extent] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        event: Any = self.peek_event()  # type: ignore[no-untyped-call]  # PyYAML has no types for it
        if getattr(event, "tag", None) is not None:
            tag = event.tag.replace("tag:yaml.org,2002:", "!!", 1)
            raise _Refused(
                f"the YAML tag {tag!r}",
                "plain data (texts, numbers, lists, sections): remove the tag",
                event.start_mark,
            )
        self._level += 1
        self._check_level(self._level, event)
        node: Any = super().compose_node(parent, index)
        if isinstance(event, yaml.AliasEvent):
            self._check_alias(node, event)
        else:
            pairs = isinstance(node, yaml.MappingNode)
            inside = [] if isinstance(node, yaml.ScalarNode) else node.value
            extents = [self._extents[one] for item in inside for one in (item if pairs else (item,))]
            self._extents[node] = _Extent(
                1 + sum(one.values for one in extents), 1 + max((one.levels for one in extents), default=0)
            )
        self._level -= 1
        return node

    def _check_alias(self, node: yaml.Node, event: Any) -> None:
        extent = self._extents.get(node)
        if extent is None:
            raise _Refused(
                f"*{event.anchor}, which is inside of itself", "an alias of something before", event.start_mark
            )
        self._check_level(self._level + extent.levels - 1, event)
        self._aliased += extent.values - 1
        if self._aliased > MOST_ALIASED:
            raise _Refused(
                f"aliases that stand for more than {MOST_ALIASED:,} values",
                "at most so many: write out what is meant, or make it smaller",
                event.start_mark,
            )

    def _check_level(self, level: int, event: Any) -> None:
        if level > DEEPEST:
            raise _Refused(
                f"more than {DEEPEST} levels of lists and sections within each other", "fewer", event.start_mark
            )

    def construct_mapping(self, node: Any, deep: bool = False) -> dict[Hashable, Any]:
        seen = set()
        for key, _ in node.value:
            value = self.construct_object(key, deep=True)
            # a list or section as a key is told by the constructor below
            if isinstance(value, Hashable) and value in seen:
                raise yaml.constructor.ConstructorError(None, None, f"the key {value!r} is given twice", key.start_mark)
            if isinstance(value, Hashable):
                seen.add(value)
        return super().construct_mapping(node, deep=deep)

    def construct_yaml_int(self, node: Any) -> int:
        text = self.construct_scalar(node)
        if len(text) > LONGEST_NUMBER:
            raise _Refused(
                f"a number of {len(text):,} digits",
                f"at most {LONGEST_NUMBER}, or quotes around a text",
                node.start_mark,
            )
        return int(text)

    def construct_yaml_float(self, node: Any) -> float:
        text = str(self.construct_scalar(node))
        return float(text.lower().replace(".inf", "inf").replace(".nan", "nan"))


class _SpaceTolerantLoader(_Loader):
    """Accept Unicode spaces, and tabs outside block indentation, wherever YAML expects a space.

    The scanner finds the structure with ``peek`` and copies values with ``prefix``, so values keep their characters.
    """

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
    # keeps YAML 1.1's rules beside ours: a text that either would misread is quoted

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, data: str) -> yaml.ScalarNode:
        # PyYAML folds Unicode's line breaks into spaces in every style but this one
        style = None if data.isprintable() else '"'
        return self.represent_scalar("tag:yaml.org,2002:str", data, style=style)


_Loader.yaml_implicit_resolvers = {}  # forgets YAML 1.1's
for _tag, _pattern, _first in _SCALARS:
    _Loader.add_implicit_resolver(_tag, _pattern, _first)
    _Dumper.add_implicit_resolver(_tag, _pattern, _first)
_Dumper.add_representer(str, _Dumper.represent_text)
_Loader.add_constructor("tag:yaml.org,2002:int", _Loader.construct_yaml_int)
_Loader.add_constructor("tag:yaml.org,2002:float", _Loader.construct_yaml_float)


def parse(text: str, where: str) -> Any:
    """Return the data of a YAML text; ``where`` names it in messages.

    Raises:
        InputError: for a text that is not YAML, holds a tag, gives a key twice, or unfolds to too much.

    >>> parse("{lr: 1e-3, name: no, at: 10:30}", "a test")
    {'lr': 0.001, 'name': 'no', 'at': '10:30'}
    """
    text = text.removeprefix("\ufeff")  # a byte order mark is no text
    loader = _SpaceTolerantLoader if re.search(f"[\t{UNICODE_SPACES}]", text) else _Loader
    try:
        return yaml.load(text, Loader=loader)
    except _Refused as error:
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


def dump(data: Any) -> str:
    """Write plain data as YAML that :func:`parse` reads back exactly, keys in the given order.

    Credentials in URLs are masked, because the text ends up in run folders and terminal output.

    >>> parse(dump({"name": "1e5", "lr": 1e-05}), "a test")
    {'name': '1e5', 'lr': 1e-05}
    """
    text: str = yaml.dump(redact_data(data), Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=10_000)
    return text
