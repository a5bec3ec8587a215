"""A planned scenario, set up to train on the user's tokens."""

from __future__ import annotations

import math
from typing import Any

from simdist._src.models.corpus_workload import CorpusWorkload
from simdist._src.models.data.corpus_loading import MISSING_CORPUS
from simdist._src.runs.scenario import Scenario
from simdist._src.training.schedules import LearningRate

#: The share of the steps over which the learning rate rises, and that over which it decays, as in a planned study.
_WARMUP_FRACTION = 0.02
_DECAY_FRACTION = 0.2


def describe_training(planned: Scenario, global_batch: int, tokens: float) -> dict[str, Any]:
    """Return a plan's scenario as plain data, with whole rounds of its schedule that cover ``tokens``.

    A plan reads neither the learning rate's schedule nor the data, so their defaults are no choice of the user's. The
    first gets a warmup and a decay, and the second asks for a corpus.
    """
    cycle = planned.schedule.cycle
    steps = cycle * math.ceil(tokens / global_batch / cycle)
    data = planned.to_dict()
    data["steps"] = steps
    if planned.lr_schedule == LearningRate():
        schedule = {"warmup": int(_WARMUP_FRACTION * steps), "shape": "linear", "decay_fraction": _DECAY_FRACTION}
        data["lr_schedule"] = data["lr_schedule"] | schedule
    if data["workload"].get("corpus") == CorpusWorkload.model_fields["corpus"].default:
        data["workload"] = data["workload"] | {"corpus": MISSING_CORPUS}
    return data
