"""Write a snapshot of the names, signatures and class members that a release's docs/api.md lists.

python tests/compat/api_snapshot.py build/release > build/fixtures/COMMIT/api.json
"""

import importlib
import inspect
import json
import re
import sys
from pathlib import Path

IMPORT = re.compile(r"^[ >]*from (simdist[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
ENTRY = re.compile(r"^### `([\w.]+)\.(\w+)`$(.*?)(?=^##|\Z)", re.MULTILINE | re.DOTALL)
MEMBER = re.compile(r"^- `(?:async )?(\w+)", re.MULTILINE)


def find_imports(text):
    """Return the (module, name) pairs that Python or Markdown text imports from simdist."""
    return {
        (module, name.split()[0])
        for module, names in IMPORT.findall(text)
        for name in names.strip("()").split(",")
        if name.strip()
    }


def describe_signature(function):
    """Return the parameters as ``"a b= * c **d"``, where ``=`` marks a default, or None if there is no signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return None
    words = []
    for one in parameters:
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {one.VAR_POSITIONAL: "*", one.VAR_KEYWORD: "**"}.get(one.kind, "")
        words.append(stars + one.name + ("" if one.default is one.empty else "="))
    return " ".join(words)


def describe(value):
    """Return a function's signature, a class's members with their signatures, or None for other values."""
    if not inspect.isclass(value):
        return describe_signature(value) if inspect.isroutine(value) else None
    bases = [base for base in value.__mro__ if base.__module__.startswith("simdist")]
    names = {name for base in bases for name in (*vars(base), *inspect.get_annotations(base))}
    members = {}
    for name in sorted(name for name in names if not name.startswith(("_", "model_"))):
        member = inspect.getattr_static(value, name, None)
        member = getattr(member, "__func__", member)
        members[name] = describe_signature(member) if inspect.isfunction(member) else None
    # The constructor of a settings class takes its fields, which are listed as members.
    if bases and not hasattr(value, "model_fields") and inspect.isfunction(value.__init__):
        members["__init__"] = describe_signature(value.__init__)
    return members


def take_snapshot(root):
    """Return ``{"module:name": description}`` for each documented name. A class has only its documented members."""
    snapshot = {}
    for module, name, text in ENTRY.findall((root / "docs/api.md").read_text("utf-8")):
        description = describe(getattr(importlib.import_module(module), name))
        if isinstance(description, dict):
            description = {member: description[member] for member in MEMBER.findall(text) if member in description}
        snapshot[f"{module}:{name}"] = description
    return snapshot


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    entries = sorted(take_snapshot(Path(sys.argv[1])).items())
    print("{\n" + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries) + "\n}")
