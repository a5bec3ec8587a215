"""The fast paths for large tensors change no bits. Lowered thresholds make small models take them."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist._src.base.errors import RunError
from simdist._src.engines import block_collectives
from simdist._src.models.module_adapter import module_task, param_swap, tied_embeddings
from simdist._src.runs import builders
from simdist._src.runs.builders import build_task
from simdist._src.training.optimizers import adamw_kernel, param_groups
from simdist._src.training.optimizers.adamw import AdamWBase
from simdist._src.training.optimizers.low_rank.power_iteration import LowRankOptimizer
from simdist._src.training.parallelism import layout
from simdist._src.training.schedules.every_step import EveryStep, EveryStepProgram
from simdist._src.worker.linalg import blockwise
from simdist._src.worker.program import mapped_tensors
from simdist._src.worker.program.objective import MicroBatch, RngKey
from tests.training.parallelism.test_streaming import describe_module, make_scenario


def build_model():
    return nn.Sequential(nn.Linear(7, 9), nn.Tanh(), nn.Linear(9, 9), nn.Tanh(), nn.Linear(9, 7))


def build_dataset():
    x = torch.randn(200, 7, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x.flip(1))


MODULE = {"name": "module", "model": build_model, "dataset": build_dataset, "loss": "torch.nn.functional:mse_loss"}
BASE = {
    "steps": 4,
    "workload": {"name": "teacher", "rows": 9, "columns": 8},
    "mesh": {"replicas": 2, "shards": 4},
    "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.1},
}
ORTH_DION = {"optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2}}
BYTE_GPT = {"name": "byte_gpt", "width": 16, "depth": 1, "context": 8, "batch": 1, "validation_batches": 1}
CHANGES = {
    "adamw": {},
    "bfloat16": {"dtype": "bfloat16"},
    "average": {"evaluation": {"ema": 0.5}},
    "module": {"workload": {**MODULE, "batch": 2, "validation_batches": 1}},
    "diloco": {"schedule": {"name": "diloco", "every": 2}},
    "lookahead": {"schedule": {"name": "lookahead", "every": 2}},
    "orth_dion": ORTH_DION,
    "odd_groups": {"mesh": {"shards": 7}, "accumulate": 2},
    "cast_wire": {"wire": {"params": "bf16", "grads": "bf16(accumulate=wire)"}},
    "coded_wire": {"wire": {"params": "int8", "grads": "int8"}},
    "mixed_precision": {"precision": {"param_dtype": "bfloat16", "reduce_dtype": "float32"}},
    "local_orth_dion": {**ORTH_DION, "schedule": {"name": "diloco", "every": 2}, "steps": 6},
    "averaged_residual": {"optimizer": {"name": "dion", "lr": 0.02, "rank": 2, "average_buffers_every": 2}},
    "decayed_residual": {"optimizer": {**ORTH_DION["optimizer"], "beta": 0.9, "weight_decay": 0.1}},
    "lossy_factors": {**ORTH_DION, "wire": {"factors": "sign"}},
    "own_residual": {"optimizer": {**ORTH_DION["optimizer"], "cleared": "own", "form": "momentum"}},
    "factor_codec": {"optimizer": {**ORTH_DION["optimizer"], "factor_codec": "int4"}},
    "unsharded_factors": {**ORTH_DION, "mesh": {"replicas": 3}},
    "transposed": {"optimizer": {"name": "dion", "lr": 0.02, "rank": 2}, "mesh": {"replicas": 4}},
}


def train(folder, **changes):
    return simdist.run(simdist.Scenario.from_dict(BASE | changes), folder, progress=False)


def lower_thresholds(monkeypatch, block=5):
    monkeypatch.setattr(blockwise, "BLOCK_ELEMENTS", block)
    monkeypatch.setattr(param_groups, "_MAPPED_STACK_BYTES", 1)
    monkeypatch.setattr(layout, "_LARGE_PARAMETER", 1)
    monkeypatch.setattr(param_swap, "MIN_SHARED_ELEMENTS", 1)
    monkeypatch.setattr(module_task, "MIN_OFFLOADED_BYTES", 1)
    monkeypatch.setattr(mapped_tensors, "MIN_MAPPED_BYTES", 1)
    monkeypatch.setattr(block_collectives, "_ALIGNMENT", 4)
    monkeypatch.setattr(block_collectives, "_LARGE_BYTES", 1)
    monkeypatch.setattr(adamw_kernel, "MIN_COMPILED_ELEMENTS", 1)
    monkeypatch.setattr(adamw_kernel, "_BLOCK", 37)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("engine", ["inline", "stacked"])
@pytest.mark.parametrize("name", CHANGES)
def test_fast_paths_keep_parameters_bytes_and_time(name, engine, tmp_path, monkeypatch):
    expected = train(tmp_path / "plain", engine={"name": engine}, **CHANGES[name]).summary
    lower_thresholds(monkeypatch)
    found = train(tmp_path / "fast", engine={"name": engine}, **CHANGES[name]).summary
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert found[key] == expected[key]


@pytest.mark.slow
def test_failure_during_an_in_place_update_saves_no_partial_state(tmp_path, monkeypatch):
    expected = train(tmp_path / "plain").summary["params_sha256"]
    lower_thresholds(monkeypatch)
    update = AdamWBase.update_in_place

    async def fail(*args):
        state = await update(*args)
        if state.step == 2:
            raise MemoryError
        return state

    with monkeypatch.context() as patch:
        patch.setattr(AdamWBase, "update_in_place", fail)
        with pytest.raises(RunError):
            train(tmp_path / "failed")
    assert simdist.resume(tmp_path / "failed", progress=False).summary["params_sha256"] == expected


def test_stacked_replicas_update_their_residuals_in_place(tmp_path, monkeypatch):
    lower_thresholds(monkeypatch)
    plain = LowRankOptimizer._step

    def count_only(self, stack, x, *others):
        assert x.is_meta
        return plain(self, stack, x, *others)

    monkeypatch.setattr(LowRankOptimizer, "_step", count_only)
    run = train(tmp_path, engine={"name": "stacked"}, evaluation={"every": 0}, **ORTH_DION, workload=BYTE_GPT)
    assert run.summary["status"] == "done"


class ComparingProgram(EveryStepProgram):
    async def step(self, worker, state, step):
        new, report = await super().step(worker, state, step)
        distance = min((x - y).norm() for x, y in zip(new.params, state.params, strict=True))
        return new, report | {"grad_norm": distance}


@pytest.mark.slow
def test_subclass_of_a_program_keeps_its_old_state(tmp_path, monkeypatch):
    lower_thresholds(monkeypatch)
    monkeypatch.setattr(EveryStep, "program", lambda self, job: ComparingProgram(job))
    assert (train(tmp_path / "run").steps.grad_norm > 0).all()


def test_write_to_a_shared_parameter_is_detected_and_spares_the_source():
    module = nn.Linear(512, 512, bias=False)
    loader = param_swap.ModuleStateLoader(module, param_swap.ParamLayout(module, {}))
    params = {"weight": torch.ones(512, 512)}
    loader.load(params, {})
    assert not list(loader.modified_params(params, {}))
    module.weight.data[3, 3] = 2
    assert list(loader.modified_params(params, {})) == ["weight"]
    assert params["weight"].max() == 1


@pytest.mark.slow
def test_language_model_with_tied_embeddings_keeps_its_bits(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    config = {"n_layer": 1, "n_embd": 16, "n_head": 2, "vocab_size": 256}
    workload = {
        "name": "transformers",
        "model": "gpt2",
        "config": config,
        "context": 8,
        "batch": 2,
        "validation_batches": 1,
    }
    changes = {"workload": workload, "steps": 2, "mesh": {"shards": 3}, "evaluation": {"every": 1}}
    expected, embeddings = train(tmp_path / "plain", **changes), []
    lower_thresholds(monkeypatch, block=64)
    run_backward = module_task.run_backward
    monkeypatch.setattr(module_task, "run_backward", lambda *args: embeddings.append(args[1]) or run_backward(*args))
    found = train(tmp_path / "fast", **changes)
    assert isinstance(embeddings[-1], nn.Embedding)
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]
    assert list(found.steps.val_loss) == list(expected.steps.val_loss)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("lookups", "padding"), [(1, None), (1, 2), (3, 2)])
def test_gradient_of_a_tied_embedding_equals_autograds(lookups, padding, dtype):
    torch.manual_seed(0)
    embedding, tokens = nn.Embedding(30, 8, padding, dtype=dtype), torch.randint(9, (lookups, 4, 16))

    def compute_gradient(layer):
        embedding.zero_grad()
        tied_embeddings.run_backward(lambda: (sum(map(embedding, tokens)) @ embedding.weight.T).sin().mean(), layer)
        return embedding.weight.grad

    assert torch.equal(compute_gradient(embedding), compute_gradient(None))


def test_initial_values_leave_memory_after_the_first_pass(monkeypatch):
    lower_thresholds(monkeypatch)
    task = build_task(make_scenario(False, workload=describe_module("Plain")))
    expected = task.initial()
    task.differentiate(expected, {}, MicroBatch(task.batch(0, 1), RngKey(0, 1)), lambda loss: loss)
    assert all(mapped_tensors.is_mapped(task.read_initial(spec)) for unit in task.units for spec in unit.params)
    torch.testing.assert_close(task.initial(), expected, rtol=0, atol=0)


class OwnSchedule(EveryStep):
    name: str = "own"


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize("is_needed", [False, True])
def test_an_actor_frees_its_initial_values_unless_a_users_schedule_may_read_them(streams, is_needed, monkeypatch):
    lower_thresholds(monkeypatch)
    schedule = OwnSchedule() if is_needed else EveryStep()
    scenario = make_scenario(streams, workload=describe_module("Plain"), schedule=schedule)
    others = [*mapped_tensors._storages.values()]
    task = build_task(scenario, hosts_workers=True)
    monkeypatch.setattr(builders, "_job_in_actor", lambda *args: (scenario, builders.build_job(scenario, task)))
    builders._program_in_actor(None, 1, False)
    expected = task.initial()
    paging = task.page_params(expected.get, lambda name, grad: None, torch.float32, torch.device("cpu"))
    with paging if streams else nullcontext((None, expected)) as (_pager, params):
        task.differentiate(params, {}, MicroBatch(task.batch(0, 1), RngKey(0, 1)), lambda loss: loss)
    assert (len(mapped_tensors._storages) > len(others)) == is_needed
    with nullcontext() if is_needed else pytest.raises(RunError):
        torch.testing.assert_close(task.initial(), expected, rtol=0, atol=0)


@pytest.mark.slow
def test_adamw_in_blocks_keeps_its_bits_without_the_compiled_kernel(tmp_path, monkeypatch):
    expected = train(tmp_path / "plain").summary["params_sha256"]
    lower_thresholds(monkeypatch)
    monkeypatch.setattr(adamw_kernel, "MIN_COMPILED_ELEMENTS", 10**9)
    assert train(tmp_path / "blocks").summary["params_sha256"] == expected


@pytest.mark.parametrize(
    ("engine", "shards", "is_compiled"), [("inline", 2, False), ("inline", 1, True), ("stacked", 2, True)]
)
def test_a_worker_with_one_shard_does_not_load_numba(engine, shards, is_compiled, tmp_path, monkeypatch):
    lower_thresholds(monkeypatch)
    calls = []
    monkeypatch.setattr(
        "simdist._src.training.optimizers.adamw.update_compiled", lambda *arguments: calls.append(arguments)
    )
    train(tmp_path, engine={"name": engine}, mesh={"shards": shards}, optimizer={"name": "adamw", "lr": 0.01})
    assert bool(calls) == is_compiled
