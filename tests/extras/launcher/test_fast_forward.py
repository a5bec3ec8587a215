"""Replayed passes give the same recording as passes that run."""

import re

import pytest

import simdist
from simdist._src.runs.storage.operation_log import read_program
from tests.extras.launcher.scripts import long_loops
from tests.extras.launcher.test_shapes_only import list_operations

pytestmark = pytest.mark.usefixtures("warm_host")


@pytest.mark.slow
@pytest.mark.cover(ids=["ddp$"])
@pytest.mark.parametrize(
    "styles",
    [
        "ddp",
        "ddp penalty",
        "compiled checkpoint reentrant",
        "fsdp",
        "counter shrinking",
        "transformers",
    ],
)
def test_replays_save_passes_and_change_neither_operations_nor_memory(tmp_path, capfd, styles):
    full, fast = (
        simdist.launch(
            long_loops.__file__,
            styles.split(),
            workers=2,
            out=tmp_path / str(flag),
            shapes_only=True,
            settings={"launch.fast_forward": flag},
        )
        for flag in (False, True)
    )
    all_calls, calls = map(int, re.findall(r"calls (\d+)", capfd.readouterr().out))
    assert not any("wrong" in note for note in fast.summary["notes"])
    assert calls < 0.7 * all_calls
    assert list_operations(fast) == list_operations(full)
    assert fast.summary["peak_memory"] == full.summary["peak_memory"]


@pytest.mark.cover(0)
def test_a_change_that_no_signature_shows_is_reported(tmp_path):
    run = simdist.launch(
        long_loops.__file__, ["hidden"], workers=1, out=tmp_path / "run", shapes_only=True, max_steps=30
    )
    assert any("before step 30 may be wrong" in note and "fast_forward" in note for note in run.summary["notes"])


@pytest.mark.slow
def test_a_rare_repeated_backward_pass_is_counted(tmp_path, capfd):
    place = "source"
    (tmp_path / place).mkdir()
    (tmp_path / place / "penalty.py").write_text("def apply(loss): loss.backward(retain_graph=True)")
    script = tmp_path / "train.py"
    script.write_text(
        "import sys, torch\n"
        "sys.path.append(sys.argv[1])\n"
        "import penalty\n"
        "print('started', file=open(sys.argv[1] + '/starts', 'a'), flush=True)\n"
        "model = torch.nn.Sequential(torch.nn.Linear(512, 512), torch.nn.Linear(512, 512))\n"
        "optimizer = torch.optim.SGD(model.parameters(), lr=0.1)\n"
        "for step in range(20):\n"
        "    loss = model(torch.randn(512, 512)).sum()\n"
        "    if step == 16:\n"
        "        penalty.apply(loss)\n"
        "    loss.backward()\n"
        "    optimizer.step()\n"
    )
    run = simdist.launch(script, [tmp_path / place], workers=2, out=tmp_path / "run", shapes_only=True)
    log = read_program(run.folder / "program.json")
    flops = sum(getattr(op, "flops", 0) for index in log.wave_indices[0] for op in log.waves[index])
    assert flops == (20 * 5 + 3) * 2 * 512**3
    assert run.settings["launch"]["fast_forward"] is False
    if not any("overlay" in note for note in run.summary["notes"]):
        assert (tmp_path / place / "starts").read_text().count("started") == 2
    assert "Traceback" not in capfd.readouterr().err
