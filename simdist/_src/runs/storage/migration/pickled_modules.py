"""The module paths in pickles of releases up to 0.10.0, whose code was not in ``simdist._src``.

A pickle of an optimizer of :mod:`simdist.optim`, or of its scheduler, names that object's module first. That module
registers the former paths of all the classes that can follow.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[4]
#: The folders in ``_src`` that have the modules of each former package.
_FOLDERS = {
    "optim": ["extras/real_jobs"],
    "program": ["worker/program"],
    "codecs": ["worker/codecs"],
    "optimizers": ["training/optimizers", "extras/catalog/optimizers"],
    "aggregation": ["training/aggregation", "extras/catalog/aggregation"],
    "parallelism": ["training/parallelism"],
    "schedules": ["training/schedules"],
    "contrib": ["extras/catalog/contrib"],
}


def register_former_modules(entry: str) -> None:
    """Add the current modules to ``sys.modules`` under their former paths.

    Args:
        entry: the module that calls this function, which is replaced. Other public modules stay.
    """
    for package, folders in _FOLDERS.items():
        for folder in (_ROOT / "_src" / name for name in folders):
            for file in sorted(folder.rglob("[!_]*.py")):
                former = _ROOT / package / file.relative_to(folder)
                if not former.exists() or _name_module(former) == entry:
                    sys.modules[_name_module(former)] = importlib.import_module(_name_module(file))


def _name_module(file: Path) -> str:
    return ".".join(file.relative_to(_ROOT.parent).with_suffix("").parts)
