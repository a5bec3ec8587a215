"""Names that installed packages give to their methods. Only metadata is read here; nothing is imported."""

from __future__ import annotations

from simdist._src.base.errors import InputError

#: For the kind of each registry, its category in ``simdist list``. The entry point group is ``simdist.CATEGORY``.
CATEGORIES = {
    "optimizer": "optimizers",
    "codec": "codecs",
    "gradient compression": "compressions",
    "schedule": "schedules",
    "topology": "topologies",
    "collectives": "collectives",
    "workload": "workloads",
    "attack": "attacks",
    "noise": "noises",
}


def list_entry_points() -> list[tuple[str, str, str]]:
    """Return the registry kind, name and import path of every method that an installed package declares."""
    from importlib.metadata import entry_points  # slow to import

    declared = entry_points()
    found = ((kind, point) for kind, title in CATEGORIES.items() for point in declared.select(group=f"simdist.{title}"))
    return sorted({(kind, entry.name, "".join(entry.value.partition("[")[0].split())) for kind, entry in found})


def find_entry_point(kind: str, name: str) -> str | None:
    """Return the import path that an installed package declares for ``name``, if any.

    Raises:
        InputError: if several packages declare the name, or its value names no class.
    """
    paths = [path for *key, path in list_entry_points() if key == [kind, name]]
    if len(paths) > 1 or (paths and ":" not in paths[0]):
        raise InputError(
            f"got {kind} {name!r}, which installed packages declare as {' and '.join(paths)}; expected exactly one "
            "package.module:Name: write that import path in place of the name"
        )
    return next(iter(paths), None)


def is_entry_point_for(name: object, path: object) -> bool:
    """Return whether ``name`` stands for the class at an import path, which its package may export elsewhere too."""

    def identify(text: str) -> tuple[str, str]:
        module, _, attribute = text.rpartition(":")
        return module.partition(".")[0], attribute

    if not isinstance(path, str) or ":" not in path or ".py:" in path:
        return False
    return any(name == other and identify(path) == identify(target) for _, other, target in list_entry_points())
