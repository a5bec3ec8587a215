"""The stochastic rounding codec of ``simdist init --method codec`` runs and behaves as documented."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.frontend.commands.init_command import render_method
from simdist._src.worker.codecs import codec_named, payload_bytes
from tests.worker.codecs.noises import seeded


@pytest.fixture(autouse=True)
def shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shown.py").write_text(render_method("codec"))


def test_it_is_right_in_the_mean_and_takes_half_a_byte() -> None:
    codec, x = codec_named("shown.py:MyCodec"), torch.linspace(-1, 1, 40).expand(4000, 40)
    payload = codec.encode(x, seeded()())
    assert payload_bytes(payload, 4000) == 20 + 4
    got = codec.decode(payload, 40, torch.float32, seeded()())
    assert (got - x).abs().max() <= 1 / 7 + 1e-6
    # a mean of 4,000 roundings, each of which deviates by half a unit at most
    assert (got.mean(0) - x[0]).abs().max() < 5 * 0.5 / 7 / 4000**0.5


def test_it_draws_the_same_on_another_engine() -> None:
    small = {"steps": 3, "workload": "teacher"}
    runs = [
        simdist.run("shown.py", settings={**small, "engine.name": engine}, progress=False)
        for engine in ("inline", "stacked")
    ]
    first, second = (run.steps["train_loss"].to_list() for run in runs)
    assert first == pytest.approx(second, rel=1e-5)
    assert set(runs[0].ledger["codec"]) >= {"my_codec"}
