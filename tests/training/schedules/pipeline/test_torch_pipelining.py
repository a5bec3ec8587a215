"""GPipe and 1F1B match ``torch.distributed.pipelining`` in their order of passes, messages and gradients."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch

import simdist
from simdist._src.models.stages import LayerStage, StagePass
from simdist._src.runs.scenario import Scenario
from simdist._src.worker.program.objective import MicroBatch
from tests.training.schedules.pipeline import torch_pipelining
from tests.training.schedules.pipeline.torch_pipelining import MICRO_BATCHES, MODEL, ORDERS, SEED, STAGES

ROOT = Path(__file__).parents[4]


def record_passes(monkeypatch: pytest.MonkeyPatch) -> list[tuple[frozenset[str], str, int]]:
    """Return a list that receives (the stage's parameter names, direction, micro-batch) for every pass."""
    passes, run = list[tuple[frozenset[str], str, int]](), LayerStage.run

    def forward(
        stage: LayerStage, params: Any, buffers: Any, inputs: Any, micro: MicroBatch, trained: Any
    ) -> StagePass:
        _, (slot, _) = micro
        passes.append((stage.params, "forward", slot))
        result = run(stage, params, buffers, inputs, micro, trained)

        def backward(output_grads: Any) -> Any:
            passes.append((stage.params, "backward", slot))
            return result.backward(output_grads)

        return result._replace(backward=backward)

    monkeypatch.setattr(LayerStage, "run", forward)
    return passes


@pytest.mark.external
@pytest.mark.slow
def test_passes_messages_and_gradients_match_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = [sys.executable, "-W", "ignore", "-m", torch_pipelining.__name__, str(tmp_path)]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=240, cwd=ROOT)
    assert done.returncode == 0, done.stdout
    ranks = [torch.load(tmp_path / f"rank{rank}.pt", weights_only=True) for rank in range(STAGES)]
    assert ranks[0]["gpipe"]["passes"] != ranks[0]["1f1b"]["passes"]
    initial, passes = MODEL.build(SEED, torch.float64, torch.device("cpu")).initial(), record_passes(monkeypatch)
    for order in ORDERS:
        passes.clear()
        settings = {
            "steps": 1,
            "seed": SEED,
            "dtype": "float64",
            "workload": MODEL,
            "mesh": {"stages": STAGES, "split_at": ["blocks.1", "blocks.2"]},
            "accumulate": MICRO_BATCHES,
            "schedule": {"name": "pipeline", "order": order},
            "optimizer": {"name": "sgd", "lr": 1.0},  # The update is the gradient.
        }
        result = simdist.run(Scenario.from_dict(settings), tmp_path / order, progress=False)
        messages, gradients = Counter[tuple[str, str, int]](), dict[str, torch.Tensor]()
        for rank, recorded in enumerate(rank[order] for rank in ranks):
            own = [(direction, micro) for names, direction, micro in passes if names == recorded["gradients"].keys()]
            assert own == recorded["passes"], (order, rank)
            for purpose, size in recorded["messages"]:
                messages[purpose, f"boundary.{rank if purpose == 'activations' else rank - 1}", size] += 1
            gradients |= recorded["gradients"]
        assert messages.total() == 2 * (STAGES - 1) * MICRO_BATCHES
        assert (
            Counter(zip(*(result.ledger[key] for key in ("purpose", "tensor", "sent_bytes_total")), strict=True))
            == messages
        )
        updates = {name: x - result.parameters[name] for name, x in initial.items()}
        torch.testing.assert_close(updates, gradients, rtol=0, atol=1e-12)
