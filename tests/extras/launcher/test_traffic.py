"""Operators without FLOPs cost their memory traffic, and copies to the host the time of the bus."""

import pytest

import simdist
from simdist._src.base.compute_types import PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.operator_model import EAGER_HOST_SECONDS
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.extras.launcher.driver.caveats import find_launch_range
from simdist._src.frontend.commands.launch_command import describe_launch
from simdist._src.runs.scenario.launch_settings import LaunchSettings
from simdist._src.runs.storage.operation_log import read_program
from tests.extras.launcher.scripts import traffic
from tests.extras.launcher.scripts.traffic import SIZE

pytestmark = pytest.mark.usefixtures("warm_host")

#: The bytes within passes, and those outside.
EXPECTED = {
    traffic.compress: (0, 5 * SIZE),
    traffic.select: (0, (32 + 64 + 32) + (2 * 32 + 64 + 32)),
    traffic.write_only: (0, 6 * SIZE + 4),
    traffic.views: (0, 0),
    traffic.eager_pass: ((2 + 2 + 3) * SIZE, 0),
    traffic.compiled_pass: (0, 0),
    traffic.compiled_update: (0, 3 * SIZE),
    traffic.dropout: (5 * SIZE, 0),
    traffic.update: (0, 3 * SIZE),
    traffic.load: (0, 0),
}


@pytest.fixture(scope="module", params=[("cpu", False), ("cuda", False), ("cuda", True)], ids=str)
def run(request, tmp_path_factory):
    device, shapes_only = request.param
    out = tmp_path_factory.mktemp("traffic") / "run"
    return simdist.launch(traffic.__file__, [device], workers=1, out=out, shapes_only=shapes_only)


def list_ops(run, case):
    log = read_program(run.folder / "program.json")
    _, waves = list(log.iter_steps(0))[1 + traffic.CASES.index(case)]
    return [op for index in waves for op in log.waves[index] if isinstance(op, ComputeOp)]


@pytest.mark.slow
@pytest.mark.cover(25)
@pytest.mark.parametrize("case", EXPECTED, ids=lambda case: case.__name__)
def test_bytes_equal_the_closed_form(run, case):
    ops = list_ops(run, case)
    in_passes = sum(op.operators.eager_bytes for op in ops if op.operators)
    assert (in_passes, sum(op.memory_bytes for op in ops)) == EXPECTED[case]


@pytest.mark.slow
def test_copies_take_the_time_of_the_bus_and_host_work_none(run):
    seconds = run.steps.compute_seconds[1 + traffic.CASES.index(traffic.offload)]
    if run.settings["launch"]["args"] == ["cuda"]:
        assert seconds == pytest.approx(2 * SIZE / 48e9)
    else:
        assert [op.memory_bytes for op in list_ops(run, traffic.offload)] == [2 * SIZE]


def test_an_eager_pass_takes_its_traffic_or_the_time_of_an_eager_host():
    compute = ComputeSettings()
    model = compute.operator_model
    operators = PassOperators(activations=1e9, weights=1e9, calls=10).mark_eager()
    assert model.estimate_seconds(ComputeOp(0.0, operators=operators)) == 10 * EAGER_HOST_SECONDS
    heavy = ComputeOp(0.0, operators=PassOperators(eager_bytes=1e12))
    assert model.estimate_seconds(heavy) == 1e12 / compute.memory_bytes_per_second


def test_the_headline_names_work_on_the_host_and_widens_the_range_of_convolutions(tmp_path):
    (script := tmp_path / "train.py").write_text(
        "import torch\n"
        "model = torch.nn.Conv2d(256, 256, 3).cuda()\n"
        "optimizer = torch.optim.SGD(model.parameters())\n"
        "state = torch.zeros(2**24)\n"
        "for _ in range(3):\n"
        "    model(torch.ones(64, 256, 64, 64, device='cuda')).sum().backward()\n"
        "    optimizer.step()\n"
        "    state.mul_(0.9)\n"
    )
    launched = simdist.launch(script, workers=1, out=tmp_path / "run", shapes_only=True)
    settings = LaunchSettings(**launched.settings)
    headline = describe_launch(launched.summary, settings)
    assert "host, which takes about 10ms on one core (train.py:8)" in headline  # 2 x 67 MB at 12.8 GB/s
    assert "Convolutions" in headline
    assert find_launch_range(launched.summary, settings.compute) == (0.5, 2.5)
    assert find_launch_range({}, settings.compute) == (0.7, 1.3)
