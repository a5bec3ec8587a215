"""``simdist.optim`` works in the small installation that docs/optim_reference.md describes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
#: The modules of the requirements that this installation lacks. torch requires networkx, jinja2 and fsspec itself.
MISSING = "matplotlib numba packaging pandas PIL plotly pyarrow ray rich safetensors scipy typer"
SCRIPT = """
import sys

sys.modules.update(dict.fromkeys(sys.argv[1:]))

import torch
from simdist.optim import OrthDion, build_optimizer

model = torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(3)))
for optimizer in (OrthDion(model, lr=0.02, rank=2), build_optimizer("scenarios/orth_dion_ranks.py", model)[0]):
    model(torch.ones(2, 16)).sum().backward()
    optimizer.step()
    optimizer.load_state_dict(optimizer.state_dict())
"""


@pytest.mark.slow
def test_optimizers_step_without_the_other_requirements() -> None:
    command = [sys.executable, "-c", SCRIPT, *MISSING.split()]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert done.returncode == 0, done.stderr
