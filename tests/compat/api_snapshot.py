"""Write a snapshot of a release's modules, public names, signatures and class members.

    python tests/compat/api_snapshot.py build/release > build/fixtures/COMMIT/api.json

A name is public if a package's ``__init__`` exports it or the README, the docs or scenarios/ use it.
"""

import ast
import importlib
import inspect
import json
import re
import sys
from pathlib import Path

IMPORT = re.compile(r"^[ >]*from (simdist[\w.]*) import (\([^)]*\)|[\w, ]+)", re.MULTILINE)
DOTTED = re.compile(r"\b(simdist(?:\.\w+)*)[.:](\w+)")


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
    except (TypeError, ValueError):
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


def find_definitions(file):
    """Return the top-level names that a file defines, without those that begin with an underscore."""
    names = set()
    for node in ast.parse(file.read_text("utf-8")).body:
        targets = getattr(node, "targets", [getattr(node, "target", None)])
        names |= {getattr(node, "name", "_"), *(getattr(target, "id", "_") for target in targets)}
    return {name for name in names if not name.startswith("_")}


def take_snapshot(root):
    """Return ``{module: None}`` for every module and ``{"module:name": description}`` for every public name."""
    files = {
        ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): file
        for file in (root / "simdist").rglob("*.py")
    }
    public = set()
    examples = {*(root / "scenarios").glob("*.py")} - {root / "scenarios" / "one_file.py"}  # which offers no API
    for file in [root / "README.md", *(root / "docs").rglob("*.md"), *examples]:
        text = file.read_text("utf-8")
        public |= find_imports(text) | set(DOTTED.findall(text))
    for module, file in files.items():
        if file.name == "__init__.py":
            public |= {(module, name) for name in getattr(importlib.import_module(module), "__all__", ())}
        if file.name == "__init__.py" or module in EXTENSION_MODULES:
            public |= {(module, name) for name in find_definitions(file)}
    snapshot = dict.fromkeys(files)
    for module, name in public:
        value = getattr(importlib.import_module(module), name, sys) if module in files else sys
        if not inspect.ismodule(value):
            snapshot[f"{module}:{name}"] = describe(value)
    return snapshot


#: Modules with base classes that no package exported. All their names are public.
EXTENSION_MODULES = {
    "simdist.execution.overlap",
    "simdist.timing.overlap",
    "simdist.program.program",
    "simdist.schedules.schedule",
    "simdist.workloads.workload",
}

if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])
    entries = sorted(take_snapshot(Path(sys.argv[1])).items())
    print("{\n" + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries) + "\n}")
