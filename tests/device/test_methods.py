"""Every method trains on the device as it does on the CPU, and resumes bitwise, in one process."""

from functools import cache

import pytest

from simdist._src.frontend.commands.init_command import render_method
from simdist.errors import InputError
from tests.device.cases import CHOICES, METHODS, SCHEDULES, TORCH_OPTIMIZERS, is_uniform
from tests.device.training import resume, train

pytestmark = pytest.mark.slow

CASES = [
    (name, engine)
    for name, changes in METHODS.items()
    for engine in ("inline", "stacked")
    if engine == "inline" or is_uniform(changes)
]
#: Stacked workers run the same method code as inline ones, so a method of each kind stands for the others.
STACKED = [
    *("optimizer orth_dion", "optimizer muon", *TORCH_OPTIMIZERS, "codec int8", "codec topk", "schedule diloco"),
    *("compression powersgd", "compression error_feedback", "attack a_little", "mixed precision"),
    "accumulation, clipping and averaging",
]
STATEFUL = ["optimizer orth_dion", *TORCH_OPTIMIZERS, *(name for name in SCHEDULES if not is_uniform(METHODS[name]))]


@pytest.fixture(scope="module")
def on_cpu(on_device):
    """A function that returns the outcome of a method on the CPU."""
    return cache(lambda name: on_device(train, METHODS[name], device="cpu"))


@pytest.mark.cover(1, ids=["-inline$", *(f"^{name}-" for name in STACKED)])
@pytest.mark.parametrize(("name", "engine"), CASES)
def test_method_matches_cpu_and_resumes_exactly(on_device, on_cpu, tmp_path, name, engine):
    whole = on_device(train, METHODS[name], tmp_path / "run", name=engine)
    whole.assert_close(on_cpu(name))
    assert on_device(resume, tmp_path / "run") == whole


def test_passes_in_bfloat16_stay_within_the_tolerance_under_other_kernels():
    """A loss in bfloat16 would not, because its last bit is worth more than the tolerance."""
    inline, stacked = (train(METHODS["mixed precision"], device="cpu", name=name) for name in ("inline", "stacked"))
    stacked.assert_close(inline)


def train_or_refuse(changes, **engine):
    try:
        return train(changes, **engine)
    except InputError as error:
        return str(error)


@pytest.mark.cover(4, ids=["^optimizer orth_dion right_factor"])
@pytest.mark.parametrize("name", CHOICES)
def test_each_choice_of_a_setting_matches_cpu(on_device, name):
    expected = on_device(train_or_refuse, CHOICES[name], device="cpu")
    found = on_device(train_or_refuse, CHOICES[name])
    if isinstance(expected, str):  # the choice needs other settings
        assert found == expected
    else:
        found.assert_close(expected)


@pytest.mark.cover(2, ids=["optimizer", "gossip", "async_server", "fedavg", "async_pipeline"])
@pytest.mark.parametrize("name", STATEFUL)
@pytest.mark.parametrize(("before", "after"), [("cpu", "cuda"), ("cuda", "cpu")])
def test_a_run_resumes_on_another_device(on_device, tmp_path, name, before, after):
    whole = on_device(train, METHODS[name], tmp_path / "run", device=before)
    on_device(resume, tmp_path / "run", {"engine.device": after}).assert_close(whole)


@pytest.mark.parametrize("name", ["optimizer orth_dion", "optimizer torch.optim:AdamW"])
def test_a_run_resumes_on_another_mesh(on_device, tmp_path, name):
    whole = on_device(train, METHODS[name], tmp_path / "run")
    resumed = on_device(resume, tmp_path / "run", {"mesh.replicas": 1, "mesh.shards": 4})
    assert resumed.weights == pytest.approx(whole.weights, abs=1e-4)


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_stochastic_codec_from_the_template_matches_cpu(on_device, tmp_path, engine):
    (tmp_path / "guide.py").write_text(render_method("codec"))
    changes = {"wire": {"grads": f"{tmp_path / 'guide.py'}:MyCodec"}}
    on_device(train, changes, name=engine).assert_close(on_device(train, changes, device="cpu"))
