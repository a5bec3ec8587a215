"""A search reports the layouts that the model or method does not support."""

import pytest

from simdist._src.base.errors import InputError, ProgramError
from simdist._src.extras.planner.core import SimulatorCache
from simdist._src.extras.planner.memory_fit import Rejections, plan_in_memory
from simdist._src.frontend.commands.plan_summary import describe_rejections
from simdist._src.runs.scenario import Scenario


def test_each_reason_keeps_its_first_layout():
    rejections = Rejections()
    for size, reason in ((2, "odd heads"), (4, "odd heads"), (8, "few layers")):
        with rejections.record({"mesh.tensor": size}):
            raise InputError(reason)
    assert rejections.reasons == {"odd heads": {"mesh.tensor": 2}, "few layers": {"mesh.tensor": 8}}
    first, _ = describe_rejections(rejections.reasons)
    assert "mesh.tensor=2" in first
    assert first.endswith("odd heads")
    with pytest.raises(ProgramError), rejections.record({}):
        raise ProgramError("a fault")


@pytest.mark.slow
def test_a_model_that_does_not_fit_names_the_stages_that_it_cannot_have():
    workload = {"name": "decoder", "width": 16, "depth": 1, "heads": 2, "hidden": 32, "vocabulary": 256, "batch": 1}
    scenario = Scenario(
        steps=1,
        workload=workload,
        optimizer={"name": "sgd", "lr": 0.1},
        mesh={"replicas": 4},
        compute={"memory": "1kB"},
    )
    _, fit = plan_in_memory(scenario, SimulatorCache())
    assert fit.plan is None
    assert list(fit.rejected.values()) == [{"mesh.replicas": 1, "mesh.stages": 4}]
