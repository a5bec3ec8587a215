"""The workload for user modules: units, roles, shapes, import paths and invalid input."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from pydantic import ValidationError
from torch import nn

from simdist._src.base.errors import InputError, RunError
from simdist._src.base.settings.registry import load_file
from simdist._src.engines.engine import LocalEngine
from simdist._src.engines.forward_backward import compute_gradients
from simdist._src.models.module_adapter.checks import move_and_cast
from simdist._src.models.user_module import ModuleTask
from simdist._src.training.schedules.every_step import EveryStepProgram
from simdist._src.worker.program.objective import MicroBatch, RngKey
from simdist.optimizers import AdamW
from simdist.program import MeshShape
from simdist.schedules import Job, LearningRate
from simdist.workloads import ModuleWorkload, ParamSpec
from tests.engines.asked import wired

CPU = torch.device("cpu")
FILE = Path(__file__).with_name("user_model.py")


def settings(**changes: Any) -> ModuleWorkload:
    names = {"model": "make_net", "loss": "cross_entropy", "dataset": "make_data"}
    chosen = {key: changes.pop(key, name) for key, name in names.items()}
    paths = {key: None if name is None else f"{FILE}:{name}" for key, name in chosen.items()}
    return ModuleWorkload(**{"batch": 4, **paths, **changes})


def build(**changes: Any) -> ModuleTask:
    return settings(**changes).build(0, torch.float32, CPU)


def units(task: ModuleTask) -> dict[str, list[str]]:
    return {unit.name: [spec.name for spec in unit.params] for unit in task.units}


def roles(task: ModuleTask) -> dict[str, str]:
    return {spec.name: spec.role for unit in task.units for spec in unit.params}


@pytest.mark.slow
def test_elements_of_the_outermost_list_are_units() -> None:
    task = build()
    assert units(task) == {
        "root": ["scale", "conv.weight", "conv.bias", "head.weight", "head.bias"],
        "blocks.0": ["blocks.0.weight", "blocks.0.bias"],
        "blocks.1": ["blocks.1.weight", "blocks.1.bias"],
    }
    assert [unit.root for unit in task.units] == [True, False, False]


@pytest.mark.slow
def test_sequential_has_a_unit_per_layer_and_no_root() -> None:
    task = build(model="make_sequential")
    assert units(task) == {"0": ["0.weight", "0.bias"], "2": ["2.weight", "2.bias"]}
    assert not any(unit.root for unit in task.units)


def test_units_can_be_chosen() -> None:
    assert list(units(build(units=("blocks.*", "head")))) == ["root", "blocks.0", "blocks.1", "head"]
    assert list(units(build(units=()))) == ["root"]
    with pytest.raises(InputError, match=r"'heed'.*no submodule.*'head'"):
        build(units=("heed",))


def test_roles_follow_the_layers_and_can_be_overridden() -> None:
    default = roles(build())
    assert {name: role for name, role in default.items() if role != "vector"} == {
        "conv.weight": "embedding",  # it reads the data
        "blocks.0.weight": "matrix",
        "blocks.1.weight": "matrix",
        "head.weight": "head",
    }
    changed = roles(build(roles={"conv.weight": "matrix", "blocks.*.weight": "embedding"}))
    assert changed["conv.weight"] == "matrix"
    assert changed["blocks.1.weight"] == "embedding"
    with pytest.raises(InputError, match="matches no parameter"):
        build(roles={"convolution": "matrix"})
    with pytest.raises(InputError, match=r"'matrix'.*'head\.bias'.*\(3,\)"):
        build(roles={"head.*": "matrix"})


@pytest.mark.slow
def test_parameters_are_held_in_one_or_two_dimensions() -> None:
    shapes = {name: tuple(value.shape) for name, value in build().initial().items()}
    assert shapes["conv.weight"] == (2, 3)
    assert shapes["scale"] == (1,)


@pytest.mark.slow
def test_flops_by_unit_equal_the_closed_form() -> None:
    root, first, second = build().units
    assert first.forward_flops == second.forward_flops == 4 * 2 * 12 * 12
    # convolution: 6 places, 2 channels, 3 taps; head 12 x 3
    assert root.forward_flops == 4 * 2 * (6 * 2 * 3 + 12 * 3)
    total = sum(unit.backward_flops for unit in (root, first, second))
    # twice the forward pass, less the gradient to the data
    assert total == pytest.approx(4 * 2 * (6 * 2 * 3 + 2 * (2 * 144 + 36)))


@pytest.mark.slow
def test_functions_are_stored_as_paths_that_lead_back() -> None:
    user = load_file(FILE)
    given = ModuleWorkload(model=user.make_net, loss=user.cross_entropy, dataset=user.make_data, batch=4)
    assert given == settings()
    assert given.model == f"{FILE.resolve()}:make_net"
    torch_loss = torch.nn.functional.cross_entropy
    library = ModuleWorkload(model=user.Net, loss=torch_loss, dataset=user.Items, batch=4)
    assert library.loss == "torch.nn.functional:cross_entropy"
    assert library.build(0, torch.float32, CPU).units


def test_relative_file_paths_become_absolute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(FILE.parent)
    assert (
        settings(model="make_net").model
        == ModuleWorkload(model="user_model.py:make_net", loss="a:b", dataset="a:b").model
    )


@pytest.mark.parametrize("thing", [lambda: None, functools.partial(print), 3, "make_model", ":x", "x.py:"])
def test_what_cannot_be_named_is_refused(thing: object) -> None:
    with pytest.raises(ValidationError, match=r"expected (a function|an import path)"):
        ModuleWorkload(model=thing, loss="a:b", dataset="a:b")


@pytest.mark.slow
def test_random_state_of_the_process_is_left_alone() -> None:
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    build()
    assert torch.equal(torch.rand(3), expected)


@pytest.mark.slow(quick=21)
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": "make_absent"}, "has no 'make_absent'"),
        ({"model": "make_nothing"}, "returned int; expected an nn.Module"),
        ({"model": "make_broken"}, "raised RuntimeError: no such weights"),
        ({"model": "make_wrapped"}, r"DataParallel.*unwrapped"),
        ({"model": "make_frozen"}, r"make_frozen.*without trainable"),
        ({"model": "make_sync_batch_norm"}, "SyncBatchNorm at '1'.*expected BatchNorm"),
        ({"model": "make_own_generator"}, "random generator, 'generator'"),
        ({"model": "make_remembering"}, "'state'.*register_buffer"),
        ({"model": "make_counts"}, r"'seen'.*register_buffer"),
        ({"model": "make_double"}, r"'0\.weight' is float64.*float32.*dtype: float64"),
        ({"model": "make_half_head"}, r"'2\.weight' is bfloat16.*float32"),
        ({"model": "make_complex"}, r"'phase' is complex64.*float32.*cast"),
        ({"model": "make_lazy"}, r"LazyLinear at '0'.*no shapes"),
        ({"model": "make_sparse"}, r"Embedding at '0'.*sparse=True.*sparse=False"),
        ({"model": "make_lossy", "loss": "cross_entropy"}, "raised TypeError"),
        ({"loss": "vector_loss"}, r"shape \(4,\), float32.*scalar"),
        ({"loss": None}, r"TypeError.*workload\.loss is null"),
        ({"loss": None, "model": "make_scores"}, r"make_scores'.*\(4, 3\), float32.*scalar"),
        ({"dataset": "make_empty"}, "empty dataset"),
        ({"dataset": "make_few"}, r"5 examples.*validation_fraction 0\.1"),
        ({"dataset": "make_iterator"}, "got 2 examples"),
        ({"dataset": "Ragged"}, "do not collate"),
        ({"dataset": "make_nothing"}, "returned int; expected a dataset"),
        ({"split": {"head.weight": 2}}, r"got 2 .*'head\.weight'.*\(3, 12\).*divisor"),
        ({"split": {"neck": 2}}, r"workload\.split.*'neck'.*no parameter"),
        ({"unreached": ("head.*",)}, r"workload\.unreached.*'head\.bias'.*gradient"),
        ({"joins": True, "model": "make_dropout"}, r"workload\.joins.*true.*random"),
        ({"joins": True, "model": "make_batch_norm"}, r"workload\.joins.*true.*buffer '1\."),
    ],
)
def test_bad_modules_losses_and_datasets_are_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(InputError, match=message):
        build(**changes)


def test_wrong_shapes_are_reported_with_the_batch() -> None:
    with pytest.raises(InputError, match=r"RuntimeError.*\[\(4, 8\), \(4,\)\]"):
        build(model="make_wrong_width")


def loss_of(task: ModuleTask, slot: int = 0, step: int = 1) -> float:
    draw = RngKey(slot, step)
    with task.around(draw):
        return float(task.forward(task.initial(), task.buffers(), MicroBatch(task.batch(slot, step), draw))[0].detach())


def unseen(found: Callable[[ModuleTask], object], **changes: Any) -> ModuleTask:
    """A task whose trial did not meet the rare example: there is ``nothing`` to be found."""
    for seed in range(20):
        task = settings(dataset="make_rare", validation_fraction=0.05, **changes).build(seed, torch.float32, CPU)
        if not found(task):
            return task
    raise AssertionError("the rare example is in every trial")


@pytest.mark.slow
@pytest.mark.parametrize("model", ["make_dropout", "make_noisy"])
def test_what_a_module_draws_is_keyed_by_slot_and_step(model: str) -> None:
    torch.manual_seed(1)
    one = [loss_of(build(model=model), *at) for at in ((0, 1), (1, 1), (0, 2))]
    torch.manual_seed(2)
    assert one == [loss_of(build(model=model), *at) for at in ((0, 1), (1, 1), (0, 2))]
    task = build(model=model)
    batch, seen = task.batch(0, 1), set()
    for slot in range(4):
        with task.around(RngKey(slot, 1)):
            seen.add(float(task.forward(task.initial(), {}, MicroBatch(batch, RngKey(slot, 1)))[0].detach()))
    assert len(seen) == 4, "the same examples, with other numbers for every slot"


@pytest.mark.slow
def test_the_model_is_judged_in_eval_mode_and_alike_every_time() -> None:
    task = build(model="make_dropout")
    plain = task.module.eval()
    _, (x, y) = task.validation[0]
    expected = float(torch.nn.functional.cross_entropy(plain(x), y).detach())
    assert float(task.judge(task.initial(), {}, task.validation[0])) == pytest.approx(expected, rel=1e-6)
    assert loss_of(task) == loss_of(build(model="make_dropout")), "back in train mode afterwards"
    noisy = build(model="make_noisy")
    assert len({float(noisy.judge(noisy.initial(), {}, noisy.validation[0])) for _ in range(3)}) == 1


@pytest.mark.slow
def test_buffers_that_training_changes_are_handed_in_and_out() -> None:
    task = build(model="make_batch_norm")
    before = task.buffers()
    assert before.keys() == {"1.running_mean", "1.running_var", "1.num_batches_tracked"}
    with task.around(RngKey(0, 1)):
        _, after = task.forward(task.initial(), before, MicroBatch(task.batch(0, 1), RngKey(0, 1)))
    assert int(after["1.num_batches_tracked"]) == 1
    assert int(before["1.num_batches_tracked"]) == 0
    assert all(torch.equal(x, task.buffers()[name]) for name, x in before.items()), "the module's own stay"


def test_a_buffer_that_changes_later_fails_the_run() -> None:
    task = unseen(lambda task: task.buffers(), model="make_late_buffer")

    def many() -> None:
        for step in range(2, 200):
            loss_of(task, 0, step)

    with pytest.raises(RunError, match=r"'peak'.*step \d+.*workload\.changing: \['peak'\]"):
        many()
    said = settings(model="make_late_buffer", changing=("peak",)).build(0, torch.float32, CPU)
    assert list(said.buffers()) == ["peak"]


def test_buffers_of_another_format_keep_it() -> None:
    task = settings(model="make_rotated").build(0, torch.float64, CPU)
    kept = dict(task.module.named_buffers())
    assert kept["rotation"].dtype == torch.complex64
    assert kept["scale"].dtype == torch.float64
    assert task.initial()["weight"].dtype == torch.float64


@pytest.mark.slow
def test_a_module_in_the_runs_format_is_taken_as_it_is() -> None:
    task = settings(model="make_double").build(0, torch.float64, CPU)
    assert {x.dtype for x in task.initial().values()} == {torch.float64}
    low = build_in(torch.bfloat16)
    assert {x.dtype for x in low.initial().values()} == {torch.bfloat16}


def build_in(dtype: torch.dtype) -> ModuleTask:
    return settings().build(0, dtype, CPU)


def specs(task: ModuleTask) -> dict[str, ParamSpec]:
    return {spec.name: spec for unit in task.units for spec in unit.params}


def test_parameters_that_no_loss_reaches_are_found_or_said() -> None:
    found = {name for name, spec in specs(build(model="make_idle")).items() if not spec.reached}
    assert found == {"later.weight", "later.bias", "rare.weight", "rare.bias"}
    said = specs(build(model="make_idle", unreached=("later.*",)))
    assert {name for name, spec in said.items() if not spec.reached} == {"later.weight", "later.bias"}


def test_a_parameter_that_is_reached_later_fails_the_run_with_what_to_write() -> None:
    task = unseen(lambda task: specs(task)["rare.bias"].reached, model="make_idle")
    job = Job(task, AdamW(lr=0.1), MeshShape(1, 1), 100, 0, LearningRate())

    def many() -> None:
        for step in range(1, 300):
            compute_gradients(job.objective(step), task.initial(), {}, 0)

    with pytest.raises(RunError, match=r"'rare.weight' in step \d+.*workload.unreached"):
        many()


@pytest.mark.slow
def test_joined_matrices_can_be_held_apart() -> None:
    whole, apart = build(model="make_attention"), build(model="make_attention", split={"*in_proj_weight": 3})
    assert specs(whole)["attn.in_proj_weight"].shape == (24, 8)
    parts = [f"attn.in_proj_weight.{i}" for i in range(3)]
    assert [specs(apart)[part].shape for part in parts] == [(8, 8)] * 3
    assert [specs(apart)[part].role for part in parts] == ["matrix"] * 3
    assert torch.equal(torch.cat([apart.initial()[part] for part in parts]), whole.initial()["attn.in_proj_weight"])
    assert loss_of(whole) == loss_of(apart)


def test_a_module_may_return_its_loss() -> None:
    task = build(model="make_lossy", loss=None)
    x, y = task.batch(0, 1)
    scores, expected = task.module(x, y)
    assert scores.shape == (4, 3)
    assert loss_of(task) == pytest.approx(float(expected.detach()), rel=1e-6)


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("loss", ["cross_entropy", "sum_loss", "contrastive", "masked"])
def test_every_worker_is_differentiated_by_itself(loss: str) -> None:
    """Sums, masks and losses that look across a batch: no engine joins what it does not know to be a mean."""
    task = settings(loss=loss).build(0, torch.float64, CPU)
    mesh = MeshShape(3, 1)
    job = Job(task, AdamW(lr=0.1), mesh, 5, 0, LearningRate())
    for wire in ("fp64", "bf16"):
        wiring = wired(wire)
        found = []
        for make in (LocalEngine.inline, LocalEngine.stacked):
            with make(EveryStepProgram(job), mesh, wiring, 0) as engine:
                found.append(([outcome.report["train_loss"] for outcome in engine.steps(1, 5)], engine.parameters()))
        (losses, one), (others, other) = found
        assert others == pytest.approx(losses, abs=1e-12)
        for name, x in one.items():
            torch.testing.assert_close(other[name], x, rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", ["make_other_data", "make_endless_data"])
def test_a_dataset_of_its_own_is_judged_on_and_all_of_the_other_trained_on(name: str) -> None:
    whole, task = build(), build(validation=f"{FILE}:{name}", validation_batches=2)
    assert [len(x) for _, (x, _) in task.validation] == [8, 8]
    assert all(float(x.min()) == 1 for _, (x, _) in task.validation)
    assert (whole.examples, task.examples) == (72, 80)
    assert task.data_hash != whole.data_hash


def test_validation_data_that_do_not_fit_are_refused_before_the_run() -> None:
    with pytest.raises(InputError, match=r"shapes \[\(10, 7\).*eval mode"):
        build(validation=f"{FILE}:make_narrow_data")
    with pytest.raises(ValidationError, match=r"both validation .*validation_fraction 0\.2"):
        settings(validation=f"{FILE}:make_other_data", validation_fraction=0.2)


@pytest.mark.parametrize(("device", "dtype"), [("cpu", torch.float64), ("meta", torch.float32)])
def test_what_layers_share_stays_shared_where_a_module_is_brought(device: str, dtype: torch.dtype) -> None:
    module = nn.ModuleDict({"one": nn.LSTM(4, 4), "other": nn.LSTM(4, 4), "norm": nn.BatchNorm1d(4)})
    module["other"].weight_hh_l0 = module["one"].weight_hh_l0
    module["norm"].weight = module["one"].bias_hh_l0 = nn.Parameter(torch.ones(16))
    module["one"].register_buffer("mean", module["norm"].running_mean)
    names = [*dict(module.named_parameters()), *dict(module.named_buffers())]
    found = move_and_cast(module, dtype, torch.device(device))
    assert [*dict(found.named_parameters()), *dict(found.named_buffers())] == names
    assert found["other"]._flat_weights[1] is found["one"].weight_hh_l0


@pytest.mark.parametrize("loss", ["sum_loss", "contrastive", "masked"])
def test_a_false_word_that_batches_may_be_joined_fails_the_run(loss: str) -> None:
    task = settings(loss=loss, joins=True).build(0, torch.float64, CPU)
    job = Job(task, AdamW(lr=0.1), MeshShape(3, 1), 5, 0, LearningRate())
    wiring = wired("fp64")
    with (
        LocalEngine.stacked(EveryStepProgram(job), MeshShape(3, 1), wiring, 0) as engine,
        pytest.raises(RunError, match=r"concatenated.*workload\.joins: false"),
    ):
        list(engine.steps(1, 5))


@pytest.mark.slow
def test_a_true_word_joins_batches_and_changes_nothing_but_rounding() -> None:
    found = []
    for joins in (False, True):
        task = settings(joins=joins).build(0, torch.float64, CPU)
        job = Job(task, AdamW(lr=0.1), MeshShape(3, 1), 5, 0, LearningRate())
        wiring = wired("fp64")
        with LocalEngine.stacked(EveryStepProgram(job), MeshShape(3, 1), wiring, 0) as engine:
            list(engine.steps(1, 5))
            found.append(engine.parameters())
    for name, x in found[0].items():
        torch.testing.assert_close(found[1][name], x, rtol=0, atol=1e-12)


def test_a_criterion_is_refused_with_its_function() -> None:
    with pytest.raises(ValidationError, match=r"CrossEntropyLoss\(\).*torch\.nn\.functional\.cross_entropy"):
        ModuleWorkload(model="a:b", loss=nn.CrossEntropyLoss(), dataset="a:b")  # type: ignore[arg-type]  # wrong


@pytest.mark.parametrize("there", [True, False])
def test_a_torchvision_that_does_not_fit_torch_is_told_with_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, there: bool
) -> None:
    """As 0.28.0 from PyPI says beside a CPU build of torch 2.13."""
    monkeypatch.delitem(sys.modules, "torchvision", raising=False)
    if there:
        (tmp_path / "torchvision").mkdir()
        broken = "raise RuntimeError('operator torchvision::nms does not exist')"
        (tmp_path / "torchvision/__init__.py").write_text(broken)
        monkeypatch.syspath_prepend(tmp_path)
    else:
        monkeypatch.setitem(sys.modules, "torchvision", None)
    (tmp_path / "mine.py").write_text("from torchvision.models import resnet18\n")
    for model in ("torchvision.models:resnet18", f"{tmp_path}/mine.py:resnet18"):
        workload = ModuleWorkload(model=model, loss=f"{FILE}:cross_entropy", dataset=f"{FILE}:make_data")
        with pytest.raises(InputError, match="pip install torch torchvision --index-url"):
            workload.build(0, torch.float32, CPU)


@pytest.mark.slow
@pytest.mark.parametrize("output_dtype", [None, torch.float32])
def test_mixed_precision_gives_a_target_the_dtype_of_the_output(output_dtype) -> None:
    task = build(loss="distance_to_target")
    task.output_dtype = output_dtype
    params = {name: x.bfloat16() for name, x in task.initial().items()}
    inputs, _ = task.batch(0, 1)
    target = torch.full((len(inputs),), 1001.0)  # bfloat16 rounds this to 1000

    difference = task.loss(params, (inputs, target)) - task.loss(params, (inputs, target - 1))

    assert difference.item() == pytest.approx(1 if output_dtype else 0, abs=1e-3)
