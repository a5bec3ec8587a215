"""Recorded steps round-trip through program.json, and errors in a damaged file name the bad key."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from simdist._src.clock.communication.descriptors import CollectiveOp, StepOps
from simdist._src.runs.storage.operation_log import ProgramFile, read_program, write_program
from simdist.errors import InputError
from tests.clock.timing.recorded_steps import SETUPS, recorded


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_a_step_comes_back_as_it_was(setup: str, tmp_path: Path) -> None:
    written = ProgramFile()
    written.add(recorded(setup))
    write_program(tmp_path / "program.json", written)
    assert read_steps(tmp_path / "program.json") == [recorded(setup)]


def test_a_file_from_before_gradients_were_recorded_is_read(tmp_path: Path) -> None:
    file, ops = tmp_path / "program.json", written(tmp_path)
    for op in ops:
        op.pop("gradients", None)
        op.pop("number_bytes", None)
    rewrite(file, ops)
    (step,) = read_steps(file)
    assert all(not op.gradients for wave in step for op in wave if isinstance(op, CollectiveOp))


@pytest.mark.parametrize(
    ("key", "value"),
    [("numbers", 0), ("numbers", 1.5), ("done", 1.01), ("done", -0.1), ("done", "all"), ("passes_left", -1)],
)
def test_gradients_that_cannot_be_are_refused(key: str, value: Any, tmp_path: Path) -> None:
    file, ops = tmp_path / "program.json", written(tmp_path)
    next(op for op in ops if "gradients" in op)["gradients"][0][key] = value
    rewrite(file, ops)
    with pytest.raises(InputError, match=rf"program.json is damaged .*{key}.*{value}"):
        read_program(file)


def read_steps(file: Path) -> list[StepOps]:
    found = read_program(file)
    assert isinstance(found, ProgramFile)
    return found.ops()


def written(folder: Path) -> list[dict[str, Any]]:
    """Write a step of DDP and return its operations."""
    program = ProgramFile()
    program.add(recorded("ddp 4x1 adamw"))
    write_program(folder / "program.json", program)
    (step,) = json.loads((folder / "program.json").read_text("utf-8"))["structures"]
    return [op for wave in step for op in wave]


def rewrite(file: Path, ops: list[dict[str, Any]]) -> None:
    file.write_text(json.dumps({"structures": [[[op] for op in ops]], "steps": [0]}), "utf-8")
