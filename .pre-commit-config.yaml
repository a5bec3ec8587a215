# Every hook runs from .venv (`make install` first), so that commits and CI use the same pinned tools, offline.
minimum_pre_commit_version: "3.7.0"
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types_or: [python, pyi]
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude
        language: system
        types_or: [python, pyi]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: architecture
        name: import rules
        entry: .venv/bin/lint-imports --no-cache
        language: system
        types_or: [python, pyi]
        pass_filenames: false
