"""Encoded collectives with unequal parts are counted, and what cannot be counted fails the run."""

import re
from pathlib import Path

import pytest
import torch

import simdist
from simdist._src.base.errors import ProgramError
from simdist._src.worker.codecs import payload_bytes
from simdist._src.worker.codecs.config import get_cached_codec

pytestmark = pytest.mark.usefixtures("warm_host")


@pytest.fixture(scope="module")
def failed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("uncounted") / "run"
    wire = {"all_to_all": "int8", "all_gather": "bf16", "reduce_scatter": "bf16"}
    with pytest.raises(ProgramError) as raised:
        simdist.launch(Path(__file__).with_name("scripts") / "uncounted.py", workers=4, wire=wire, out=folder)
    return simdist.load(folder), str(raised.value)


@pytest.mark.slow
def test_unequal_parts_are_encoded_as_messages(failed):
    (run, _), int8 = failed, get_cached_codec("int8")
    routed = sum(payload_bytes(int8.to_wire(torch.ones(size), torch.zeros)) for size in [128] * 5 + [256, 384, 512])
    assert run.ledger.groupby("step").sent_bytes_total.sum().tolist() == [routed + 129 * 4, 3 * 2048 * 2, 3 * 2048 * 2]
    assert run.steps.error.between(1e-3, 0.05).tolist() == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("rank", "cause"), list(enumerate(["thread", "forked", "ProcessGroupGloo", "rpc"])))
def test_a_swallowed_error_fails_the_run_with_its_cause(failed, rank, cause):
    assert re.search(f"rank {rank} [^;]*{cause}", failed[1])
