"""Every layer type trains as in a plain PyTorch loop, on DDP and FSDP meshes and on the inline and stacked engines."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest
import torch

from simdist._src.engines.dry_run import META
from simdist._src.extras.planner.core import plan
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist.errors import InputError
from tests.models import layers
from tests.models.layers import LAYERS
from tests.models.plain_loop import plain_loop

FILE = Path(str(layers.__file__))
#: what torch runs step by step on shapes, a second or more each; LSTM and LSTMCell stand for them
WRITTEN_OUT = ("GRU, two layers", "RNN, both ways", "GRUCell", "LSTM with dropout")


def scenario(name: str, mesh: tuple[int, int], engine: str = "inline") -> Scenario:
    number = list(LAYERS).index(name)
    return Scenario.from_dict(
        {
            "steps": 3,
            "dtype": "float64",
            "workload": {
                "name": "module",
                "model": f"{FILE}:model{number}",
                "loss": "torch.nn.functional:cross_entropy",
                "dataset": f"{FILE}:data{number}",
                "batch": 4,
            },
            "mesh": {"replicas": mesh[0], "shards": mesh[1]},
            "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
            "engine": {"name": engine},
        }
    )


@cache
def built(name: str) -> Task:
    return build_task(scenario(name, (1, 2)))


@pytest.mark.slow
@pytest.mark.cover(9)
@pytest.mark.parametrize(("engine", "mesh"), [("stacked", (2, 1)), ("inline", (1, 2))], ids=str)
@pytest.mark.parametrize("name", LAYERS)
def test_layer_training_matches_a_plain_loop(name: str, mesh: tuple[int, int], engine: str) -> None:
    chosen, task = scenario(name, mesh, engine), built(name)
    params, losses, _ = plain_loop(chosen, task)
    with build_engine(chosen, build_job(chosen, task)) as running:
        ours = [float(outcome.report["train_loss"] or 0.0) for outcome in running.steps(1, chosen.steps)]
        found = running.parameters()
    assert ours == pytest.approx(losses, abs=1e-10)
    assert found.keys() == params.keys() | task.buffers().keys()
    for key, x in params.items():
        torch.testing.assert_close(found[key], x, rtol=0, atol=1e-9)
    assert len(task.buffers()) == LAYERS[name].buffers


@pytest.mark.slow
@pytest.mark.cover(30)
@pytest.mark.parametrize("name", LAYERS)
def test_layer_parameters_get_the_expected_roles(name: str) -> None:
    task = built(name)
    found = {spec.name: spec.role for unit in task.units for spec in unit.params}
    wanted = LAYERS[name].roles
    for key, role in found.items():
        expected = next((role for end, role in wanted.items() if key.endswith(end)), "vector")
        if key in ("inlet.weight", "neck.weight"):
            expected = "matrix"
        if key == "head.weight":
            expected = "head"
        assert role == expected, key
    assert all(any(key.endswith(end) for key in found) for end in wanted)


@pytest.mark.slow
@pytest.mark.cover(13)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] * (name in WRITTEN_OUT)) for name in LAYERS]
)
def test_layer_flops_are_fully_counted_and_equal_on_meta(name: str) -> None:
    chosen, task = scenario(name, (1, 2)), built(name)
    if name == "BatchNorm1d, cumulative":
        with pytest.raises(InputError, match=r"tensor values.*plan"):
            plan(chosen)
        return
    assert not [note for note in task.notes if "not counted" in note]
    planned = chosen.workload.build(chosen.seed, chosen.torch_dtype, META)
    for shapes, values in zip(planned.units, task.units, strict=True):
        assert (shapes.forward_flops, shapes.backward_flops) == (values.forward_flops, values.backward_flops)
    assert planned.footprints(chosen.torch_dtype, "none")
