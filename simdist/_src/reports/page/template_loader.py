"""The templates of simdist's pages, in which all values are escaped."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import jinja2


@cache
def load_template(name: str) -> jinja2.Template:
    """Return a template of the folder ``templates``."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template(name)
