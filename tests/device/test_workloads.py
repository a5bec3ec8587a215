"""Models and data on the device, the determinism setting, and the stand-in's own checks."""

from unittest.mock import patch

import numpy as np
import pytest
import torch

from simdist._src.engines.checkpoint_state import load_plain_data
from simdist._src.engines.cohort.chunked_collective_inputs import scale_budget
from simdist._src.engines.event.checkpoint_state import SavedEventBlock, SavedWorker
from simdist._src.runs.builders import build_task
from simdist.errors import InputError
from tests.device import stand_in, user_code
from tests.device.training import get_device, make_scenario, resume, train

pytestmark = pytest.mark.slow

TWO_SHARDS = {"mesh": {"shards": 2}}
TEXT = {"width": 16, "depth": 1, "heads": 2, "context": 8, "batch": 2, "validation_batches": 1}


def decoder_on(path, tokens):
    np.save(path, tokens)
    workload = {"name": "decoder", **TEXT, "hidden": 32, "vocabulary": 300, "corpus": f"file:{path}"}
    return {**TWO_SHARDS, "workload": workload}


def module(factory):
    file = user_code.__file__
    workload = {"model": f"{file}:{factory}", "dataset": f"{file}:data", "loss": None, "validation_batches": 1}
    return {**TWO_SHARDS, "workload": {"name": "module", "batch": 8, **workload}}


# -- data and models ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", ["uint16", "uint32"])
def test_unsigned_token_files_train_like_signed_ones(on_device, tmp_path, dtype):
    tokens = np.random.default_rng(0).integers(300, size=2000)
    unsigned = on_device(train, decoder_on(tmp_path / "unsigned.npy", tokens.astype(dtype)))
    assert unsigned == on_device(train, decoder_on(tmp_path / "signed.npy", tokens))


def count_bytes_written(changes):
    before = stand_in.count_transfers().bytes_written
    train(changes)
    return stand_in.count_transfers().bytes_written - before


def test_the_corpus_stays_on_the_host(needs_stand_in, on_device, tmp_path):
    tokens = np.random.default_rng(0).integers(300, size=200_000, dtype=np.uint16)
    small = on_device(count_bytes_written, decoder_on(tmp_path / "small.npy", tokens[:2000]))
    assert on_device(count_bytes_written, decoder_on(tmp_path / "large.npy", tokens)) == small > 0


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_a_language_model_trains_as_on_the_cpu(on_device, engine):
    changes = {**TWO_SHARDS, "workload": {"name": "byte_gpt", **TEXT, "corpus": f"file:{__file__}"}}
    on_device(train, changes, name=engine).assert_close(on_device(train, changes, device="cpu"))


def train_counting_attention(changes, **engine):
    attend = torch.nn.functional.scaled_dot_product_attention
    with patch("torch.nn.functional.scaled_dot_product_attention", wraps=attend) as fused:
        return train(changes, **engine), fused.called


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_the_decoder_fuses_attention_only_on_the_device(on_device, engine):
    workload = {**TEXT, "heads": 4, "kv_heads": 2, "hidden": 32, "vocabulary": 256, "corpus": f"file:{__file__}"}
    changes = {**TWO_SHARDS, "workload": {"name": "decoder", **workload}}
    fused, is_fused = on_device(train_counting_attention, changes, name=engine)
    plain, is_fused_on_cpu = on_device(train_counting_attention, changes, device="cpu")
    fused.assert_close(plain)
    assert (is_fused, is_fused_on_cpu) == (True, False)


def test_stacked_workers_of_byte_gpt_fuse_attention_on_the_device(on_device):
    workload = {"name": "byte_gpt", **TEXT, "corpus": f"file:{__file__}"}
    # A lossy codec needs each worker's gradient.
    changes = {**TWO_SHARDS, "workload": workload, "dtype": "float64", "wire": {"grads": "fp32"}}
    fused, is_fused = on_device(train_counting_attention, changes, name="stacked")
    fused.assert_close(on_device(train, changes, device="cpu"))
    assert is_fused


def attend_under_vmap():
    x = torch.ones(2, 1, 1, 4, 8, device=get_device(), requires_grad=True)
    torch.func.vmap(torch.nn.functional.scaled_dot_product_attention)(x, x, x).sum().backward()


def test_the_device_rejects_attention_under_vmap(needs_stand_in, on_device):
    with pytest.raises(RuntimeError, match="LSE"):
        on_device(attend_under_vmap)


def list_budgets():
    x = torch.ones(1, device=get_device())
    return [scale_budget(1, y) for y in (x, x.cpu())]


def test_the_device_has_its_own_budgets(on_device):
    assert on_device(list_budgets) == [8, 1]


@pytest.mark.parametrize("engine", ["inline", "stacked"])
def test_a_module_with_buffers_and_dropout_resumes(on_device, tmp_path, engine):
    whole = on_device(train, module("with_buffers_and_dropout"), tmp_path / "run", name=engine)
    assert on_device(resume, tmp_path / "run") == whole


@pytest.mark.parametrize("deterministic", [False, True])
def test_hidden_state_is_detected(on_device, deterministic):
    with pytest.raises(InputError, match=r"keeps state .*\.mean"):
        on_device(train, module("with_hidden_state"), deterministic=deterministic)


def is_loaded_on_cpu(changes):
    return build_task(make_scenario(changes, name="ray")).batch(0, 1)[0].is_cpu


def test_a_ray_driver_uses_its_device_only_for_a_model_that_needs_it(on_device):
    assert on_device(is_loaded_on_cpu, module("with_buffers_and_dropout"))
    assert not on_device(is_loaded_on_cpu, module("without_cpu_kernel"))


def reload_event_checkpoint():
    state = {"weights": torch.ones(2, device=get_device()), "generator": torch.Generator().get_state()}
    data = SavedEventBlock([SavedWorker(0, 1, state, [], 0)], {}).to_bytes()
    block = SavedEventBlock.from_plain(load_plain_data(data, get_device()), get_device())
    return {name: x.is_cpu for name, x in block.workers[0].state.items()}


def test_a_checkpoint_leaves_host_tensors_on_the_host(on_device):
    assert on_device(reload_event_checkpoint) == {"weights": False, "generator": True}


# -- engine.deterministic ----------------------------------------------------------------------------------------------


def get_torch_settings():
    cudnn = torch.backends.cudnn
    return torch.get_deterministic_debug_mode(), cudnn.deterministic, cudnn.benchmark, cudnn.allow_tf32


@pytest.mark.parametrize(
    ("engine", "schedule"), [("inline", "every_step"), ("stacked", "every_step"), ("inline", "gossip")]
)
def test_deterministic_kernels_are_required_only_during_the_run(on_device, engine, schedule):
    before = on_device(get_torch_settings)
    codec = f"{user_code.__file__}:Inspecting"
    changes = {"mesh": {"replicas": 2}, "schedule": schedule, "wire": {"grads": codec, "params": codec}}
    on_device(train, changes, name=engine)
    assert on_device(get_torch_settings) == before
    with pytest.raises(RuntimeError, match="are_deterministic_algorithms_enabled"):
        on_device(train, changes, name=engine, deterministic=False)


def test_a_nondeterministic_operator_is_an_error_only_on_request(on_device):
    with pytest.raises(InputError, match=r"median.* deterministic"):
        on_device(train, module("with_median"))
    assert np.isfinite(on_device(train, module("with_median"), deterministic=False).losses).all()


# -- the device rejects what CUDA rejects; on CUDA, this checks the stand-in's rules -----------------------------------

MISTAKES = {
    "mixed devices": lambda x: x + torch.ones(3),
    "mixed list": lambda x: torch.cat([x, torch.ones(3)]),
    "device indices of a host tensor": lambda x: torch.ones(3)[x.long()],
    "host generator": lambda x: x.normal_(generator=torch.Generator()),
    "numpy": lambda x: x.numpy(),
}


def make_mistake(name):
    x = torch.ones(3, device=get_device())
    assert (x * torch.tensor(2.0))[torch.tensor([0])].tolist() == [2.0], "host scalars and indices are allowed"
    with pytest.raises((RuntimeError, TypeError), match=r"device"):
        MISTAKES[name](x)
    return True


@pytest.mark.parametrize("name", MISTAKES)
def test_the_device_rejects_a_mistake(on_device, name):
    assert on_device(make_mistake, name)
