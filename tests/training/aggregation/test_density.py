"""The bytes that a method sends per matrix element depend on neither the number of shards nor the matrix's shape."""

from functools import cache

import pytest
import torch

from simdist._src.extras.planner.core import plan
from simdist._src.models.workload import ParamSpec, Task, Unit, Workload
from simdist._src.runs.scenario import Scenario
from simdist._src.training.aggregation import Compression, compressions
from tests.training.aggregation.catalogue import BY_PARAMETER
from tests.worker.codecs.catalogue import FIXED_LENGTH_NAMES

CODECS = [*FIXED_LENGTH_NAMES, "topk(k=32, chunk=4096, index=packed)", "fp8_e4m3(block=128)"]
METHODS = {
    **{f"codec {codec}": {"wire": {"grads": codec}} for codec in CODECS},
    # PowerSGD has a rank instead of a density: its factors grow with the sides of a shard.
    **{
        name: {"compression": {"replicas": {"name": name}}}
        for name, method in compressions.items()
        if issubclass(method, Compression) and name not in {"powersgd", *BY_PARAMETER}
    },
    **{f"schedule {name}": {"schedule": {"name": name, "every": 1}} for name in ("sparseloco", "muloco", "sparta")},
    "ef21_muon": {"optimizer": {"name": "ef21_muon", "lr": 0.1, "codec": "topk", "form": "gather"}},
    "onebit_adam": {"optimizer": {"name": "onebit_adam", "lr": 0.1, "warmup_steps": 1}},
}
#: Rows, columns and shards. The shards are large enough for headers to be negligible.
LAYOUTS = {
    "one row per shard": (4, 2**18, 4),
    "67 rows per shard": (200, 4096, 3),
    "prime sides": (1031, 257, 1),
}


class Matrix(Workload):
    """One matrix without values, which a plan handles at the same cost for any shape."""

    name: str = "matrix"
    shape: tuple[int, int]

    def build(self, seed, dtype, device):
        return MatrixTask(self.shape)


class MatrixTask(Task):
    samples_per_step, validation, data_hash = 1, ((),), "none"

    def __init__(self, shape):
        self.shape, self.units = shape, (Unit("root", (ParamSpec("weight", shape, "matrix"),), 1.0, 2.0, root=True),)

    def initial(self):
        return {"weight": torch.empty(self.shape, device="meta")}

    def batch(self, slot, step):
        return ()

    def loss(self, params, batch):
        return params["weight"].sum()


@cache
def count_bytes_per_element(method, rows, columns, shards):
    settings = {
        "steps": 2,
        "workload": {"name": f"{__name__}:Matrix", "shape": (rows, columns)},
        "mesh": {"replicas": 2, "shards": shards},
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    ledger = plan(Scenario.from_dict(settings | METHODS[method])).ledger.columns()
    transfers = zip(ledger["step"], ledger["axis"], ledger["sent_bytes_total"], strict=True)
    sent = sum(size for step, axis, size in transfers if (step, axis) == (2, "replicas"))
    return sent / (rows * columns)


@pytest.mark.slow
@pytest.mark.cover(38)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("method", METHODS)
def test_density_is_independent_of_shards_and_shape(method, layout):
    expected = count_bytes_per_element(method, 512, 512, 1)
    assert expected > 0
    assert count_bytes_per_element(method, *LAYOUTS[layout]) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("method", "expected"), [("sparseloco", 64 / 4096 * 14 / 8), ("demo", 32 / 4096 * 12)])
def test_thin_shards_keep_the_published_density(method, expected):
    assert count_bytes_per_element(method, *LAYOUTS["one row per shard"]) == pytest.approx(2 * expected, rel=0.01)
