"""The parameters that a run ended with, from what its folder keeps."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from simdist.compat.checkpoint_states import upgrade_states
from simdist.errors import InputError
from simdist.results.io.checkpoints import Checkpoints
from simdist.runs.builders import build_engine, build_job, build_task
from simdist.runs.sweep.runner import read_summary
from simdist.scenario.overrides import override

if TYPE_CHECKING:
    from torch import Tensor

    from simdist.scenario import Scenario


def kept_parameters(folder: Path, scenario: Scenario) -> dict[str, Tensor]:
    """Return a run's last parameters by name, from the checkpoint after its last step: the bits that it ended with.

    Args:
        scenario: of the run.

    Raises:
        InputError: when there is no such checkpoint, with what to set.
    """
    steps = read_summary(folder).get("steps", 0)
    found = Checkpoints(folder, {}, {}, 1).latest(lambda news: None)
    if found is None or found.step != steps or not scenario.schedule.uniform:
        how = (
            f"checkpoint.every={steps}, or another divisor of its steps, when it is run"
            if scenario.schedule.uniform
            else f"schedule 'every_step', say, as workers of {scenario.schedule.name!r} are never between steps at once"
        )
        raise InputError(
            f"got {str(folder)!r}, which keeps no parameters of its last step {steps}; expected {how}. The process "
            "that ran it has them"
        )
    if not scenario.engine.stacked:  # saved worker by worker, whoever held them
        scenario = override(scenario, {"engine.name": "inline"})
    job = build_job(scenario, build_task(scenario))
    with build_engine(scenario, job) as engine:
        parts, _ = upgrade_states(found, engine, job)
        engine.restore(parts, found.step)
        return engine.parameters()
