"""The job of a run as ``simdist check`` builds it: without a GPU, a download of FineWeb or a large model's weights."""

from __future__ import annotations

import math
import warnings
from contextlib import suppress
from dataclasses import replace

from simdist._src.base.errors import InputError
from simdist._src.base.settings.units import format_count
from simdist._src.engines.dry_run import META
from simdist._src.models.data import fineweb
from simdist._src.models.decoder import Decoder
from simdist._src.models.workload import Task
from simdist._src.runs.batch_split import count_micro_batches
from simdist._src.runs.builders import build_job, configure_task, load_task
from simdist._src.runs.data_partition import assign_data
from simdist._src.runs.scenario import Scenario, check_fits
from simdist._src.runs.scenario.size_limits import check_size
from simdist._src.runs.user_state import build_workload, preserve_user_state
from simdist._src.training.schedules import Job

#: Up to this many parameters, a module's trial passes run on real tensors, which reveal more faults than shapes do.
MAX_TRIED_PARAMETERS = 20_000_000
SHAPES_NOTE = "the model was checked from its shapes; only a run loads its weights and tries its passes"


def count_parameters(task: Task) -> int:
    """Return the number of elements in a model's parameters."""
    return sum(math.prod(param.shape) for unit in task.units for param in unit.params)


def build_checked_job(scenario: Scenario) -> tuple[Task, Job]:
    """Validate a scenario as a run would, and return its model and its job, whose notes say what was left unchecked.

    A scenario for a GPU may be meant for another machine, so the GPUs and the memory of this one do not matter.

    Raises:
        InputError: for a problem that would stop the run before its first step.
    """
    is_local = scenario.engine.device == "cpu"
    check_size(scenario, is_local=is_local)
    if getattr(scenario.workload, "corpus", None) == "fineweb":
        return _build_without_fineweb(scenario)
    # A decoder draws no weights until it trains. The size of a user's module is unknown, which counts as 0.
    is_cheap = isinstance(scenario.workload, Decoder) or 0 < scenario.workload.size().parameters <= MAX_TRIED_PARAMETERS
    if not is_cheap and (large := _build_large_model(scenario)):
        return large
    task = load_task(scenario, hosts_workers=None if is_local else False)
    check_fits(scenario, task.units)
    return task, build_job(scenario, task)


def _build_without_fineweb(scenario: Scenario) -> tuple[Task, Job]:
    if (vocabulary := getattr(scenario.workload, "vocabulary", math.inf)) <= fineweb.MAX_TOKEN:
        raise InputError(
            f"workload.vocabulary: got {vocabulary} with corpus 'fineweb'; expected at least {fineweb.MAX_TOKEN + 1}"
        )
    task = configure_task(scenario, build_workload(scenario, META))
    job = build_job(scenario, task, planned=scenario.privacy is not None)  # an epsilon needs the size of the data
    tokens = format_count(scenario.steps * count_micro_batches(scenario) * task.counted[0])
    note = f"FineWeb was not read; the run trains on {tokens} of its tokens, and downloads them (extra 'fineweb')"
    return task, replace(job, notes=(*job.notes, note))


def _build_large_model(scenario: Scenario) -> tuple[Task, Job] | None:
    """Return the model and its job on the meta device, or None if it is small or fails there."""
    # User code may raise anything on meta tensors. The real model then shows whether that is a fault.
    with suppress(Exception, SystemExit), preserve_user_state(), warnings.catch_warnings(action="ignore"):
        task = scenario.workload.build_shapes(scenario.seed, scenario.torch_dtype)
        if count_parameters(task) > MAX_TRIED_PARAMETERS:
            assign_data(scenario, task)
            job = build_job(scenario, configure_task(scenario, task))
            return task, replace(job, notes=(*job.notes, SHAPES_NOTE))
    return None
