"""Help that lists a command's options under titles."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from typer.core import TyperCommand


class GroupedCommand(TyperCommand):
    """A command with many options. Typer's own panels need Rich's formatting, which the plain help does not use."""

    #: Title -> the first name of each of its options, separated by spaces. The remaining options come last.
    groups: ClassVar[Mapping[str, str]]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        records = {one.opts[0]: record for one in self.get_params(ctx) if (record := one.get_help_record(ctx))}
        sections = {"Arguments": [records.pop(name) for name in [*records] if not name.startswith("-")]}
        sections |= {title: [records.pop(name) for name in names.split()] for title, names in self.groups.items()}
        for title, rows in {**sections, "Other options": [*records.values()]}.items():
            with formatter.section(title):
                formatter.write_dl(rows)
