"""The matrices of a split weight can be read by the names of release 0.1.0."""

import pytest
import torch

import simdist
from tests.runs.test_final_model import scenario, with_batch_norm


@pytest.fixture(params=["memory", "resumed", "saved model", "checkpoint"])
def parameters(request, tmp_path):
    settings = scenario(checkpoint={"every": 3, "save_model": request.param != "checkpoint"})
    run = simdist.run(settings, tmp_path / "run", progress=False)
    if request.param == "resumed":
        return simdist.resume(run, steps=4, progress=False).parameters
    return run.parameters if request.param == "memory" else simdist.load(run.folder).parameters


@pytest.mark.sample(2)
def test_former_names_give_the_matrices_with_a_warning(parameters):
    for index, matrix in enumerate(parameters["fused.weight"].split([4, 2, 2])):
        name = f"fused.weight.{index}"
        assert name in parameters
        for read in (parameters.__getitem__, parameters.get):
            with pytest.warns(FutureWarning, match=name) as caught:
                assert read(name).equal(matrix)
            assert caught[0].filename == __file__
    for name in ("fused.weight.3", "conv.weight.0", "unknown"):
        assert name not in parameters
        assert parameters.get(name) is None
        with pytest.raises(KeyError, match=name):
            parameters[name]


@pytest.mark.sample(1)
def test_parameters_stay_a_plain_state_dict(parameters, tmp_path):
    torch.save(parameters, tmp_path / "model.pt")
    for state in (parameters, torch.load(tmp_path / "model.pt")):
        model = with_batch_norm()
        model.load_state_dict(state, strict=True)
        torch.testing.assert_close(dict(model.state_dict()), dict(parameters), rtol=0, atol=0)
