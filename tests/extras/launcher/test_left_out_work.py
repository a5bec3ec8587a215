"""A launch says what its answer leaves out, and describes the ranks that the script has really started."""

import json
from pathlib import Path

import pytest

import simdist
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture
pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPTS = Path(__file__).with_name("scripts")
SPAWNING = """
import torch

def work(rank):
    torch.distributed.init_process_group("gloo", "file://" + __file__ + ".store", rank=rank, world_size=2)
    torch.distributed.all_reduce(torch.ones(8))

if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, nprocs=2, start_method="fork")
"""


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("size", "period", "is_named"), [(1, 100, False), (4096, 100, True), (4096, 10, False)])
def test_much_work_in_the_first_step_is_named_unless_it_recurs(tmp_path, size, period, is_named):
    settings = {"compute.device": "cpu-core"} if size > 1 else {}
    run = simdist.launch(
        SCRIPTS / "one_off_work.py", [size, period], workers=1, out=tmp_path / "run", settings=settings
    )
    assert any("step 1 computes" in note for note in run.summary["notes"]) == is_named


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("shapes_only", [False, True])
def test_cleanup_after_max_steps_is_no_synchronization(tmp_path, shapes_only):
    script = SCRIPTS / "final_average.py"
    run = simdist.launch(script, [9] * 4, workers=4, out=tmp_path / "run", max_steps=4, shapes_only=shapes_only)
    assert run.summary["sent_bytes_total"] == 0
    assert run.summary["isolated_groups"] == 4


@pytest.mark.slow
@pytest.mark.parametrize("steps", [[4, 4], [4, 9]])
def test_cleanup_counts_if_a_rank_reaches_it_by_itself(tmp_path, steps):
    run = simdist.launch(SCRIPTS / "final_average.py", steps, workers=2, out=tmp_path / "run", max_steps=4)
    assert run.summary["sent_bytes_total"] == 2 * 8 * 8 * 4


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("length", "is_most"), [(1, False), (2048, True)])
def test_no_bottleneck_is_named_if_most_bytes_are_left_out(call, length, is_most):
    status, printed, _ = call("launch", "--workers", 2, SCRIPTS / "background.py", length, "thread")
    assert status == 0
    assert ("Most bytes" in printed.strip().splitlines()[1]) == is_most
    assert ("Bottleneck:" in printed) != is_most


def test_one_worker_adopts_the_ranks_that_the_script_starts(call):
    Path("train.py").write_text(SPAWNING)
    status, printed, _ = call("launch", "--workers", 1, "--json", "train.py")
    assert (status, json.loads(printed)["workers"]) == (0, 2)
