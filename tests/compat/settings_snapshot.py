"""Print the settings keys, defaults, registered names and command-line flags of the importable simdist as JSON.

    PYTHONPATH=build/release python tests/compat/settings_snapshot.py > build/fixtures/COMMIT/settings.json

Keys are listed by registered name or key path, so a class may be renamed.
"""

import importlib
import inspect
import json
import pkgutil
import typing

import typer
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

import simdist
from simdist._src.base.settings import Settings
from simdist._src.base.settings.registry import Registry

REQUIRED = "<required>"


def import_modules():
    names = [module.name for module in pkgutil.walk_packages(simdist.__path__, "simdist.")]
    for name in names:
        is_pickle_entry = name.startswith("simdist.optim.") and "simdist._src" in names
        if not (is_pickle_entry or {"__main__", "ray", "figures", "tracking", "launch"} & set(name.split("."))):
            yield importlib.import_module(name)


def walk_annotation(annotation):
    yield annotation
    for argument in typing.get_args(annotation):
        yield from walk_annotation(argument)


def is_settings(value):
    return inspect.isclass(value) and not typing.get_origin(value) and issubclass(value, Settings)


def find_settings(modules):
    """Return registered names, and settings classes by registered name or key path, which survive class renames."""
    registries = {value.kind: value for each in modules for value in vars(each).values() if isinstance(value, Registry)}
    classes = {}

    def add(path, cls):
        classes[path] = cls
        for key, field in cls.model_fields.items():
            for inner in filter(is_settings, walk_annotation(field.annotation)):
                if not inner.__subclasses__() and inner not in registered:
                    add(f"{path}.{key}", inner)

    named = {f"{kind}:{name}": value for kind, each in registries.items() for name, value in each.items()}
    named |= {name: getattr(simdist, name, None) for name in ("Scenario", "Sweep", "Study")}
    registered = list(filter(is_settings, named.values()))
    for path, cls in named.items():
        if is_settings(cls):
            add(path, cls)
    return {kind: each.names() for kind, each in registries.items()}, classes


def describe_default(field):
    if field.is_required():
        return REQUIRED
    value = field.get_default(call_default_factory=True)
    if isinstance(value, BaseModel):  # the section's own defaults have their own entry
        return value.model_dump(mode="json", exclude_defaults=True)
    return to_jsonable_python(value)


def list_choices(field):
    literals = [each for each in walk_annotation(field.annotation) if typing.get_origin(each) is typing.Literal]
    return [value for each in literals for value in typing.get_args(each)]


def list_flags(modules):
    root = typer.main.get_command(next(each.app for each in modules if each.__name__.endswith(".cli")))
    return {
        name: sorted(flag for each in command.params for flag in (*each.opts, *each.secondary_opts) if flag[0] == "-")
        for name, command in {"simdist": root, **root.commands}.items()
    }


def take_snapshot():
    modules = list(import_modules())
    names, classes = find_settings(modules)
    fields = {path: cls.model_fields.items() for path, cls in classes.items()}
    return {
        "names": names,
        "flags": list_flags(modules),
        "defaults": {path: {key: describe_default(field) for key, field in each} for path, each in fields.items()},
        "choices": {
            f"{path}.{key}": choices
            for path, each in fields.items()
            for key, field in each
            if len(choices := list_choices(field)) > 1
        },
    }


if __name__ == "__main__":
    parts = []
    for part, entries in take_snapshot().items():  # one entry per line keeps diffs readable
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        parts.append(f' "{part}": {{\n{lines}\n }}')
    print("{\n" + ",\n".join(parts) + "\n}")
