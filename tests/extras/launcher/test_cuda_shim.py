"""Scripts for CUDA and NCCL run on the CPU, and code that needs a real GPU fails with advice."""

import json
import re
from pathlib import Path

import pytest

import simdist
from simdist._src.base.errors import ProgramError
from simdist._src.extras.launcher.rank.cuda_shim import explain_gpu_failure

pytestmark = pytest.mark.usefixtures("warm_host")

SCRIPTS = Path(__file__).with_name("scripts")
FEATURES = re.findall(r"^def check_(\w+)", (SCRIPTS / "cuda_features.py").read_text(), re.MULTILINE)


def count_cuda_notes(run):
    return sum("CUDA" in note for note in run.summary["notes"])


@pytest.fixture(scope="module")
def features(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cuda")
    settings = {"launch.workers_per_node": 2}
    run = simdist.launch(SCRIPTS / "cuda_features.py", [folder], workers=4, out=folder / "run", settings=settings)
    return run, [json.loads((folder / f"{rank}.json").read_text()) for rank in range(4)]


class TestFeatures:
    @pytest.mark.slow
    @pytest.mark.parametrize("name", FEATURES)
    def test_feature_works_on_every_rank(self, features, name):
        for outcomes in features[1]:
            assert outcomes[name] is None, outcomes[name]

    @pytest.mark.slow
    def test_the_run_has_one_note_on_the_shim(self, features):
        assert count_cuda_notes(features[0]) == 1

    @pytest.mark.slow
    def test_resharding_is_an_all_to_all_as_on_gpus(self, features):
        steps, ledger = features[0].steps, features[0].ledger
        rows = ledger[ledger.step == steps.step[steps.train_loss == -1].item()]
        assert list(rows.op) == ["all_to_all"]
        assert rows.sent_bytes_total.item() == 4 * 3 * (2 * 2 * 4)


@pytest.mark.cover(0)
def test_the_cuda_branch_records_the_same_steps_as_the_fallback_until_a_cuda_kernel_fails(tmp_path):
    script = SCRIPTS / "cuda_fallback.py"
    fallback = simdist.launch(script, workers=2, out=tmp_path / "cpu", settings={"launch.cuda_available": False})
    with pytest.raises(ProgramError, match=r"(?s)extension::double.*launch\.cuda_available"):
        simdist.launch(script, ["kernel"], workers=2, out=tmp_path / "cuda")
    shimmed = simdist.load(tmp_path / "cuda")
    assert (count_cuda_notes(fallback), count_cuda_notes(shimmed)) == (0, 1)
    assert len(fallback.steps) == 3
    assert shimmed.steps.train_loss.equals(fallback.steps.train_loss)
    # The first step differs, because the CUDA branch builds its model on the host and copies it.
    later = [run.steps.simulated_seconds.diff().tolist()[1:] for run in (shimmed, fallback)]
    assert later[0] == pytest.approx(later[1], rel=1e-9)
    times = ["start_seconds", "end_seconds"]
    assert shimmed.ledger.drop(columns=times).equals(fallback.ledger.drop(columns=times))


@pytest.mark.parametrize(
    ("module", "failure", "needs_gpu"),
    [
        ("train", ModuleNotFoundError("No module named 'triton'", name="triton"), True),
        ("triton.runtime.driver", RuntimeError("0 active drivers"), True),
        ("torch.utils.cpp_extension", OSError("CUDA_HOME environment variable is not set"), True),
        ("train", ImportError("libcudart.so.12: cannot open shared object file"), True),
        ("train", RuntimeError("x must be a CUDA tensor"), True),
        ("train", ImportError("use_triton=True requires a package"), True),
        ("train", ModuleNotFoundError("No module named 'tiktoken'", name="tiktoken"), False),
        ("train", ValueError("expected 3 dims"), False),
    ],
)
def test_only_failures_of_gpu_code_get_advice(module, failure, needs_gpu):
    with pytest.raises(type(failure)) as raised:
        exec("raise failure", {"__name__": module, "failure": failure})
    assert (explain_gpu_failure(raised.value) is not None) == needs_gpu
