"""Short runs through the real engines and codecs on a fixed gradient with a known spectrum."""

from __future__ import annotations

from functools import cache

import torch

from simdist._src.models.synthetic_regression import Teacher, TeacherTask
from simdist._src.models.workload import ParamSpec, Unit
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.program.random import normal


@cache
def _draw_basis(side, rank, name):
    return torch.linalg.qr(normal((side, rank), 0, name)).Q


@cache
def make_gradient(rows=256, columns=256, decay=1.0, scale=1.0, rank=None):
    """Return a float64 matrix with singular values ``scale * k ** -decay`` for k = 1, ..., rank."""
    rank = rank or min(rows, columns)
    values = scale * torch.arange(1, rank + 1, dtype=torch.float64) ** -decay
    return _draw_basis(rows, rank, "left") * values @ _draw_basis(columns, rank, "right").T


class FixedGradient(Teacher):
    """One matrix that starts at zero and always has the gradient of :func:`make_gradient`."""

    decay: float = 1.0
    scale: float = 1.0
    rank: int | None = None

    def build(self, seed, dtype, device):
        return _FixedGradientTask(self, seed, dtype, device)


class _FixedGradientTask(TeacherTask):
    def __init__(self, settings, seed, dtype, device):
        # the regression's own matrices go unused, so they are kept small
        super().__init__(Teacher(rows=1, columns=1, matrices=1, bias=False), seed, dtype, device)
        self.gradient = make_gradient(settings.rows, settings.columns, settings.decay, settings.scale, settings.rank)
        self.units = (Unit("w", (ParamSpec("w", tuple(self.gradient.shape), "matrix"),), 1.0, 1.0),)

    def initial(self):
        return {"w": torch.zeros_like(self.gradient, dtype=self._dtype)}

    def loss(self, params, batch):
        return (params["w"] * self.gradient.to(params["w"].dtype)).sum()


def make_scenario(spectrum, **settings):
    workload = {"name": f"{__name__}:FixedGradient", "rows": 256, "columns": 256, **spectrum}
    defaults = {"steps": 1, "workload": workload, "mesh": {"shards": 2}, "engine": {"name": "stacked"}}
    return Scenario.from_dict(defaults | settings)


def compute_update(spectrum, **settings):
    """Return the sum of a run's descent steps, in float64."""
    scenario = make_scenario(spectrum, **settings)
    with build_engine(scenario, build_job(scenario, build_task(scenario))) as engine:
        list(engine.steps(1, scenario.steps))
        return -engine.parameters()["w"].double()
