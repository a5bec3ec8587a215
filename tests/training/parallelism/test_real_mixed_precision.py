"""Drawn mixed-precision policies send and train what FSDP2 with a ``GradScaler`` does on four gloo processes."""

import json
import random
import subprocess
import sys
from collections import Counter

import pytest
import torch

from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.overrides import override
from tests.training.parallelism import real_fsdp
from tests.training.parallelism.real_fsdp import Seen
from tests.training.parallelism.test_real_fsdp import ROOT, WORLD, Cut, scenario, simulated

pytestmark = [pytest.mark.external, pytest.mark.slow]
SEEDS = range(6)


def draw_scenario(seed):
    draw = random.Random(seed).choice
    precision = {
        "param_dtype": ["bfloat16", "float16"][seed % 2],
        "reduce_dtype": [None, "float16", "bfloat16"][seed // 2],
        "output_dtype": draw([None, None, "float32", "unchanged"]),
        "growth_interval": 2,
    }
    cut = draw([Cut("WithTable"), Cut("WithTable"), Cut("Net", ("encoder", "encoder.blocks.*", "head"))])
    changes = {
        "precision": precision,
        "accumulate": draw([1, 2]),
        "accumulate_sync": draw(["last", "every"]),
        "clip_grad_norm": draw([None, 0.5]),
        # An update is then about proportional to its gradient, and a wrong scale cannot hide in it.
        "optimizer": {"name": "adamw", "lr": 0.3, "eps": 1.0},
    }
    return override(scenario(cut, draw([(1, 4), (2, 2)]), wire={}, steps=6), changes)


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    """The collectives of each step and the final parameters, by seed."""
    folder = tmp_path_factory.mktemp("real")
    (folder / "jobs.json").write_text(json.dumps([(draw_scenario(seed).to_dict(), False) for seed in SEEDS]), "utf-8")
    command = [sys.executable, "-W", "ignore", "-m", real_fsdp.__name__, str(folder), str(WORLD)]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=500, cwd=ROOT)
    assert done.returncode == 0, done.stdout
    return torch.load(folder / "rank0.pt", weights_only=True)


@pytest.mark.skipif(torch.__version__ < "2.15", reason="earlier versions reduce in param_dtype by default")
@pytest.mark.parametrize("seed", SEEDS)
def test_drawn_policy_matches_fsdp2(seed, real):
    chosen = draw_scenario(seed)
    task = build_task(chosen)
    initial, ours, (steps, params) = task.initial(), simulated(chosen, task), real[seed]
    assert [Counter(step) for step in ours.steps] == [Counter(Seen(*one) for one in step) for step in steps]
    moved, error = (
        torch.cat([(x - other[name]).flatten() for name, x in params.items()]) for other in (initial, ours.params)
    )
    # One more skipped step would change the update by over a tenth.
    assert error.norm() < (0.02 if "bfloat16" in chosen.precision.model_dump().values() else 0.003) * moved.norm()
