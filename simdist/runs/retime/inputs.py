"""What a recorded lock-step run is priced from: its steps, and its scenario as far as that decides seconds.

Nothing else of the scenario is looked at, so that no optimizer, workload or codec that it names is ever loaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from simdist.communication.descriptors import CollectiveOp, StepOps
from simdist.compat.scenarios import upgrade_stored_scenario
from simdist.errors import InputError
from simdist.registry import absolute
from simdist.results.io.program_file import ProgramFile, read_program
from simdist.results.io.schemas import Environment, read_json, read_yaml, sha256_of
from simdist.runs.resume_validation import SECONDS
from simdist.scenario.dotted_keys import CHOICES
from simdist.scenario.timing_config import Conditions
from simdist.scenario.validation_errors import checked


def conditions_of(run: Path, given: Mapping[str, Iterable[Any]] | None = None) -> Conditions:
    """Return a run's mesh, network, compute and overlap.

    Args:
        run: the folder.
        given: keys to the values that will replace the run's: what is chosen anew need not be readable.

    Raises:
        InputError: when the scenario is damaged, was changed since the run, or names code for what decides seconds
            that may not be loaded (:mod:`simdist.files.import_trust`).
    """
    file = run / "scenario.yaml"
    noted = read_json(run / "environment.json", Environment).get("scenario_sha256")
    data = read_yaml(file)
    if noted not in (None, sha256_of(data)):
        raise InputError(
            f"{file} was changed after the run (environment.json has another scenario_sha256), so that its times would "
            "not be those of what was recorded; expected it as the run wrote it. Put it back and change settings by "
            "`simdist retime --set network.KEY=VALUE`, or run the changed scenario in a new folder"
        )
    data = upgrade_stored_scenario(data, warn=True)
    kept = {key: data[key] for key in ("mesh", *SECONDS) if key in data}
    for key, values in (given or {}).items():
        _forget(kept, key, values)
    return checked(Conditions, kept, str(file))


def _forget(data: dict[str, Any], key: str, values: Iterable[Any]) -> None:
    """Drop a section that names code, where another choice takes its place: only keys that all choices share stay."""
    for section, (choice, shared) in CHOICES.items():
        *outer, last = section.split(".")
        inside: Any = data
        for part in outer:
            inside = inside.get(part) or {}
        old = inside.get(last)
        if key not in (section, f"{section}.{choice}") or not isinstance(old, Mapping):
            continue
        name = str(old.get(choice))
        if ":" in name and name not in [absolute(value) for value in values if isinstance(value, str)]:
            del inside[last]
            inside |= {last: left} if (left := {key: old[key] for key in shared if key in old}) else {}


@contextmanager
def finite(run: Path) -> Iterator[None]:
    """Refuse a run whose settings are so large that pricing it leaves the range of numbers."""
    try:
        yield
    except (OverflowError, ZeroDivisionError) as error:
        raise InputError(
            f"{run / 'scenario.yaml'} or program.json: got settings or steps that lead to times no number can hold "
            f"({error}); expected smaller ones"
        ) from error


def recorded_steps(run: Path, conditions: Conditions) -> list[StepOps]:
    """Return the descriptors of every step of a run.

    Raises:
        InputError: when they are missing, damaged, or do not fit the scenario's mesh.
    """
    file = run / "program.json"
    recording, mesh = read_program(file), conditions.mesh.shape
    if not isinstance(recording, ProgramFile):
        raise InputError(
            f"the workers of {str(run)!r} ask for different things; expected a run whose steps are alike for all"
        )
    program = recording.ops()
    for op in {op for ops in set(program) for wave in ops for op in wave if isinstance(op, CollectiveOp)}:
        if op.root >= mesh.size(op.axis):
            raise InputError(
                f"{file} is damaged (root: got {op.root} for {mesh.size(op.axis)} {op.axis}); run the scenario again"
            )
    return program
