"""Markdown entries of the reference, rendered from the docstrings and settings of registered classes.

A method's class docstring is its entry. Between its description and ``Attributes:`` stand paragraphs that begin with
one of :data:`LABELS` and a colon. ``Paper`` is needed only if the first line cites none, ``Deviations`` is optional,
and ``Checked against`` names the test file. They are not inherited, because they rarely hold for a subclass.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache

from pydantic import BaseModel

from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.runs.scenario.schema_docs import SettingDoc, convert_markup, describe_settings

LABELS = ("Paper", "Bytes", "Deviations", "Checked against")
_ARXIV_ID = r"\d{4}\.\d{5}"


def render_entries(classes: Mapping[str, type], base: type, texts: Mapping[str, str], level: int) -> Iterator[str]:
    """Yield the Markdown blocks of one family, in which an inherited setting is described only once.

    Args:
        classes: the family's members by name.
        base: their base class, whose settings come first.
        texts: the description of each member.
        level: the depth of the entries' headings.
    """
    names = {cls: name for name, cls in classes.items()}
    groups = {name: _group_by_owner(cls, base) for name, cls in sorted(classes.items())}
    users: dict[type, list[str]] = {}
    for name, owners in groups.items():
        for owner in owners:
            users.setdefault(owner, []).append(name)
    shared = [owner for owner in users if len(users[owner]) > 1 and owner is not base and owner not in names]
    titles = {**names, **{owner: owner.__name__.lstrip("_") for owner in shared}}

    yield link_names(groups)
    if common := _index_settings(base):
        yield from ("All of them take these settings:", format_settings(common.values()))
    for name, owners in groups.items():
        own: list[SettingDoc] = []
        links: list[str] = []
        defaults: list[str] = []
        for owner, keys in owners.items():
            if owner is classes[name] or (owner is not base and owner not in titles):
                own += keys
                continue
            defaults += [f"`{key.name}: {key.default}`" for key in keys if key != _index_settings(owner)[key.name]]
            if owner is not base:
                listed = ", ".join(dict.fromkeys(f"`{key.name.partition('.')[0]}`" for key in keys))
                links.append(f"[{listed}](#{titles[owner].lower()})")
        yield from (f"{'#' * level} `{name}`", texts[name])
        if own:
            yield format_settings(own)
        if links:
            yield f"**Inherited settings:** {', '.join(links)}."
        if defaults:
            yield f"**Own defaults:** {', '.join(defaults)}."
    if shared:
        yield f"{'#' * level} Inherited settings"
    for owner in shared:
        used = {key.name for name in users[owner] for key in groups[name][owner]}
        yield from (f"{'#' * (level + 1)} {titles[owner]}", f"For {link_names(users[owner])}.")
        yield format_settings(key for key in _index_settings(owner).values() if key.name in used)


@cache
def _index_settings(cls: type) -> dict[str, SettingDoc]:
    if not issubclass(cls, BaseModel) or cls is BaseModel:
        return {}
    return {key.name: key for key in describe_settings(cls)}


def _group_by_owner(cls: type, base: type) -> dict[type, list[SettingDoc]]:
    """Group a class's settings by the most basic class that gives them the same type and description."""
    groups: dict[type, list[SettingDoc]] = {}
    candidates: list[type] = [base, *reversed(cls.__mro__)]
    for key in _index_settings(cls).values():
        for owner in candidates:
            inherited = _index_settings(owner).get(key.name)
            if inherited is not None and (inherited.kind, inherited.meaning) == (key.kind, key.meaning):
                groups.setdefault(owner, []).append(key)
                break
    return groups


def render_docstring(cls: type) -> str:
    """Return a class's own docstring as Markdown, without its ``Attributes:``."""
    blocks = []
    for block in inspect.cleandoc(cls.__doc__ or "").partition("\nAttributes:")[0].strip().split("\n\n"):
        items = re.split(r"\n(?=- )", block) if block.startswith("- ") else [block]
        text = add_links(convert_markup("\n".join(" ".join(item.split()) for item in items)))
        blocks.append(re.sub(rf"^(?:{'|'.join(LABELS)}):", r"**\g<0>**", text))
    return "\n\n".join(blocks)


def add_links(text: str) -> str:
    """Link the papers, pages and repository files that a text names, as seen from docs/.

    >>> add_links("arXiv 2311.08105; docs/catalogue.md#membership")
    'arXiv [2311.08105](https://arxiv.org/abs/2311.08105); [membership](catalogue.md#membership)'
    """
    text = re.sub(
        rf"arXiv {_ARXIV_ID}(?:, {_ARXIV_ID})*",
        lambda ids: re.sub(_ARXIV_ID, r"[\g<0>](https://arxiv.org/abs/\g<0>)", ids[0]),
        text,
    )
    text = re.sub(
        r"\bdocs/(([\w/]+\.md)(?:#([\w-]+))?)",
        lambda page: f"[{(page[3] or page[2]).replace('-', ' ')}]({page[1]})",
        text,
    )
    return re.sub(r"`((?:tests|scenarios|simdist)/(?:\w+/)*(\w+\.py))`", r"[`\2`](../\1)", text)


def link_names(names: Iterable[str], page: str = "") -> str:
    """Return comma-separated links to the entries of ``names`` on a page, by default the current one."""
    return ", ".join(f"[`{name}`]({page}#{name})" for name in names)


def format_settings(keys: Iterable[SettingDoc]) -> str:
    """Format settings as a Markdown table."""
    rows = [(f"`{key.name}`", key.kind, key.default, add_links(key.meaning)) for key in keys]
    return format_table(("key", "type", "default", "description"), rows)


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a left-aligned table whose cells are Markdown."""
    return format_markdown_table(header, rows, align="l" * len(header), literal=False)
