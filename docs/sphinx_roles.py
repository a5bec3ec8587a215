"""A Griffe extension that renders the Sphinx roles of docstrings on the API page, which is Markdown."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import griffe

_ROLE = re.compile(r":(?:attr|class|const|data|exc|func|meth|mod|obj):`(~?)([^`]+)`")


class SphinxRoles(griffe.Extension):
    """Turns each role into code, which is a link if the site documents its target."""

    def on_object(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        if obj.docstring:
            obj.docstring.value = _ROLE.sub(lambda role: _render_role(role, obj), obj.docstring.value)


def _render_role(role: re.Match[str], scope: griffe.Object) -> str:
    shorten, target = role.groups()
    first, dot, rest = target.partition(".")
    with suppress(griffe.NameResolutionError):
        first = scope.resolve(first)
    label = target.rpartition(".")[2] if shorten else target
    return f'<autoref identifier="{first}{dot}{rest}" optional>`{label}`</autoref>'
