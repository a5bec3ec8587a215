"""User models train as in plain PyTorch on every engine, and communicate the same bytes as FSDP2 and DDP."""

from __future__ import annotations

from collections import Counter
from functools import cache

import pytest
import torch
from torch import Tensor

from simdist._src.clock.communication.descriptors import CollectiveOp
from simdist._src.clock.communication.ledger import Ledger
from simdist._src.extras.planner.core import plan
from simdist._src.models.user_module import ModuleTask
from simdist._src.models.workload import Task
from simdist._src.runs.builders import build_engine, build_job, build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.timing_builders import build_step_simulator
from tests.engines.ray.test_engine import give_the_same_bits
from tests.models.catalogue import MODELS, Model
from tests.models.plain_loop import drop_buffers, plain_loop
from tests.training.parallelism.real_fsdp import Seen, fake_processes, train

BATCH = 4

pytestmark = [
    pytest.mark.filterwarnings("ignore:Full backward hook is firing:UserWarning"),
    pytest.mark.filterwarnings("ignore:FSDP2-wrapped module .* returned a view tensor:UserWarning"),
]


@cache
def task(name: str) -> Task:
    """Return a model with its data, which all runs share: building it takes as long as training it for some steps."""
    return build_task(MODELS[name].scenario((2, 2)))


class Run:
    """A scenario trained in this process."""

    def __init__(self, name: str, scenario: Scenario) -> None:
        self.scenario = scenario
        self.task = task(name)
        self.losses: list[float] = []
        self.val_loss = 0.0
        ledger = Ledger(scenario.mesh.shape, build_step_simulator(scenario).plans)
        with build_engine(scenario, build_job(scenario, self.task)) as engine:
            for outcome in engine.steps(1, scenario.steps):
                count = sum(isinstance(op, CollectiveOp) for wave in outcome.ops for op in wave)
                ledger.add_step(outcome.step, outcome.ops, [(0.0, 0.0)] * count)
                self.losses.append(float(outcome.report["train_loss"] or 0.0))
                self.val_loss = float(outcome.report["val_loss"] or 0.0)
            self.states = getattr(engine, "states", [])
            self.params = drop_buffers(engine.parameters(), self.task)
        table = ledger.columns()
        rows = zip(table["step"], table["op"], table["group_size"], table["payload_bytes"], strict=True)
        last = [row[1:] for row in rows if row[0] == scenario.steps]
        self.seen = [Seen(*row) for row in last]  # type: ignore[arg-type] # columns are objects
        self.ledger_sha256 = ledger.sha256()


@cache
def run(name: str, mesh: tuple[int, int], engine: str = "inline") -> Run:
    """Train a model of the catalogue once for all tests."""
    return Run(name, MODELS[name].scenario(mesh, {"name": engine}))


@pytest.fixture(params=MODELS)
def name(request: pytest.FixtureRequest) -> str:
    found: str = request.param
    return found


@pytest.fixture
def model(name: str) -> Model:
    return MODELS[name]


def close(one: dict[str, Tensor], other: dict[str, Tensor], tolerance: float = 1e-10) -> None:
    assert one.keys() == other.keys()
    for key, x in one.items():
        torch.testing.assert_close(x, other[key], rtol=0, atol=tolerance)


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("mesh", [(2, 2), (4, 1)], ids=str)
def test_training_matches_a_plain_loop(name: str, mesh: tuple[int, int]) -> None:
    ours = run(name, mesh)
    params, losses, _ = plain_loop(ours.scenario, ours.task)
    close(ours.params, params)
    assert ours.losses == pytest.approx(losses, abs=1e-10)
    moved = {key for key, x in params.items() if not torch.equal(x, ours.task.initial()[key])}
    assert moved == {spec.name for unit in ours.task.units for spec in unit.params if spec.trained}


@pytest.mark.slow
@pytest.mark.cover(2)
def test_validation_uses_eval_mode_and_the_first_workers_buffers(name: str) -> None:
    ours = run(name, (4, 1))
    shared = ours.task
    assert isinstance(shared, ModuleTask)
    params, _, buffers = plain_loop(ours.scenario, shared)
    module = shared.module
    module.load_state_dict(
        {**{k: x.reshape(dict(module.named_parameters())[k].shape) for k, x in params.items()}}, strict=False
    )
    changing = {key: buffers[key] for key in shared.buffers()}
    losses = [float(shared.judge(params, changing, batch)) for batch in shared.validation]
    targets = [shared._find_target(batch) for _, batch in shared.validation]
    counts = [int((target >= 0).sum()) for target in targets]
    total = sum(loss * count for loss, count in zip(losses, counts, strict=True))
    assert ours.val_loss == pytest.approx(total / sum(counts), abs=1e-10)
    assert len(changing) == MODELS[name].changing


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize("mesh", [(2, 2), (4, 1)], ids=str)
def test_stacked_matches_inline(name: str, mesh: tuple[int, int]) -> None:
    """Each worker's loss is differentiated by itself: what one engine adds up the other does, to rounding."""
    one, other = run(name, mesh), run(name, mesh, "stacked")
    close(one.params, other.params, 1e-9)
    assert other.losses == pytest.approx(one.losses, abs=1e-9)
    assert other.val_loss == pytest.approx(one.val_loss, abs=1e-9)
    assert one.ledger_sha256 == other.ledger_sha256


@pytest.mark.cover(0)
@pytest.mark.usefixtures("cluster")
@pytest.mark.slow
def test_ray_equals_inline() -> None:
    give_the_same_bits([model.scenario((2, 2)) for model in MODELS.values()], [range(2), range(2, 4)])


@pytest.mark.external
@pytest.mark.slow
def test_bytes_match_fsdp2(name: str) -> None:
    """Other meshes, and real processes: test_real_fsdp.py."""
    ours = run(name, (2, 2))
    with fake_processes(ours.scenario.workers):
        theirs = train(ours.scenario)
    assert Counter(ours.seen) == Counter(theirs.steps[-1])


@pytest.mark.external
@pytest.mark.slow
def test_bytes_match_ddp(name: str) -> None:
    """DDP cuts its buckets by size; buffers are sent for each number format. Together they hold the same."""

    def by_kind(seen: list[Seen]) -> Counter[str]:
        found: Counter[str] = Counter()
        for one in seen:
            assert one.group_size == 4
            found[one.op] += one.payload_bytes
        return found

    ours = run(name, (4, 1))
    with fake_processes(ours.scenario.workers):
        theirs = train(ours.scenario, ddp=True)
    assert by_kind(theirs.steps[-1]) == by_kind(ours.seen)


@pytest.mark.slow
def test_flops_match_the_closed_form(name: str, model: Model) -> None:
    assert sum(unit.forward_flops for unit in task(name).units) == model.forward_flops(BATCH)
    assert not [note for note in task(name).notes if "not counted" in note]


@pytest.mark.cover(1)
@pytest.mark.slow
def test_dry_run_matches_run_flops_and_bytes(name: str, model: Model) -> None:
    planned = plan(model.scenario((2, 2)))
    ours = run(name, (2, 2))
    flops = {unit.name: (unit.forward_flops, unit.backward_flops) for unit in ours.task.units}
    assert planned.flops["forward"] == pytest.approx(sum(forward for forward, _ in flops.values()), rel=1e-12)
    assert planned.flops["backward"] == pytest.approx(sum(backward for _, backward in flops.values()), rel=1e-12)
    assert planned.ledger.sha256() == ours.ledger_sha256


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, model in MODELS.items() if model.changing])
def test_dry_run_matches_run_buffer_shapes(name: str) -> None:
    scenario = MODELS[name].scenario((2, 2))
    planned = scenario.workload.build(scenario.seed, scenario.torch_dtype, torch.device("meta"))
    ours = task(name)
    assert {key: x.shape for key, x in planned.buffers().items()} == {key: x.shape for key, x in ours.buffers().items()}


@pytest.mark.slow(quick=1)
def test_parameters_get_the_expected_roles(name: str, model: Model) -> None:
    specs = [spec for unit in task(name).units for spec in unit.params]
    assert {spec.name: spec.role for spec in specs if spec.role != "vector"} == model.roles


@pytest.mark.cover(3)
@pytest.mark.slow
def test_muon_training_matches_across_engines_and_meshes(name: str, model: Model) -> None:
    """Kernels flattened, experts one by one: stacked and inline agree, whatever the mesh."""
    rule = {"name": "muon", "lr": 0.02, "weight_decay": 0.1}
    one, other = (
        Run(name, model.scenario((2, 2), {"name": engine}, steps=2, optimizer=rule)) for engine in ("inline", "stacked")
    )
    close(one.params, other.params)
    whole = Run(name, model.scenario((4, 1), steps=2, optimizer=rule))
    if not model.changing:  # batch norm's statistics differ between DDP and FSDP, its parameters do not
        close(one.params, whole.params)
