"""The totals and verdicts of a memory estimate, from snapshots that can be added by hand."""

import pytest

from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.memory import PeakMemory, SnapshotsByMode, _merge, summarize_memory
from simdist._src.extras.planner.memory_fit import MemoryFit, has_room, rank_fit
from simdist._src.models.workload import Footprint
from simdist._src.runs.scenario import Scenario
from simdist._src.training.parallelism.memory_model import MemorySnapshot


def build_snapshot(what, parameters=0, buffers=0, unreduced=0, reduced=0, activations=0, working=0):
    return MemorySnapshot(what, "block", 0, 0, parameters, buffers, unreduced, reduced, activations, working)


PLAIN = [
    build_snapshot("forward", parameters=8, buffers=4, activations=50, working=7),
    build_snapshot("backward", parameters=9, unreduced=6, reduced=3, activations=20),
    build_snapshot("optimizer", reduced=5, working=60),
]
CHECKPOINTED = [build_snapshot("forward", parameters=8, buffers=4, activations=10, working=3)]


def build_memory(device, known=True):
    return PeakMemory({"parameters": 10, "optimizer": 20}, {"none": PLAIN, "full": CHECKPOINTED}, "none", device, known)


def test_the_allocator_reserves_the_peak_of_each_stream():
    memory = build_memory(200)
    assert (memory.in_use(), memory.reserved()) == (30 + 69, 30 + 65 + 4 + 5)
    assert (memory.in_use("full"), memory.reserved("full")) == (55, 55)


@pytest.mark.parametrize(
    ("device", "known", "verdict"),
    [
        (200, True, "fits"),
        (104, True, "fits with little to spare"),
        (103, True, "fits with activation_checkpointing: full"),
        (64, True, "fits with activation_checkpointing: full"),
        (63, True, "does not fit"),
        (103, False, "too tight without activations, which are not known"),
    ],
)
def test_checkpointing_is_advised_only_if_it_leaves_room(device, known, verdict):
    memory = build_memory(device, known)
    assert (memory.verdict, memory.fits()) == (verdict, device >= 104)


def test_an_unknown_device_has_room_for_anything():
    assert build_memory(None).fits()
    assert [has_room(build_memory(device), 2.0) for device in (None, 209, 208, 207)] == [True, True, True, False]


def test_the_stored_categories_have_their_own_peaks():
    stored = build_memory(200).to_dict()
    expected = {
        "gradients_bytes": 5,
        "unsharded_bytes": 9 + 6,
        "activations_bytes": 50 + 7,
        "checkpointed_activations_bytes": 10 + 3,
        "total_bytes": 99,
        "total_with_checkpointing_bytes": 55,
        "optimizer_bytes": 20,
        "reserved_bytes": {"none": 104, "full": 55},
    }
    assert {key: stored[key] for key in expected} == expected
    assert (stored["peak"]["in"], stored["peak"]["activations_bytes"]) == ("forward", 50)


def test_unsharded_gradients_are_reduced_in_place():
    summary = summarize_memory(1, {"none": [build_snapshot("backward", parameters=2, unreduced=6)]}, False)
    assert [summary[f"{key}_bytes"] for key in ("gradients", "unsharded", "activations")] == [6, 0, None]


def test_snapshots_exist_for_the_modes_that_the_model_supports():
    snapshots = SnapshotsByMode({"full": ["footprint"]}.get, lambda own, skips_repeats: [own, skips_repeats], "none")
    assert dict(snapshots) == {"none": [None, False], "full": [["footprint"], False]}
    assert len(snapshots) == 2
    with pytest.raises(KeyError):
        snapshots["selective"]


@pytest.mark.parametrize(
    ("first", "expected"),
    [(Footprint(9, 5, 1, 30, 2), Footprint(12, 8, 3, 27, 6)), (Footprint(20, 5, 1, 7, 2), Footprint(20, 8, 3, 11, 6))],
)
def test_a_later_segment_starts_from_what_the_first_has_kept(first, expected):
    assert _merge([first, Footprint(7, 3, 2, 11, 4)]) == expected


def test_layouts_that_do_not_fit_are_ordered_by_their_overrun():
    fit = MemoryFit({"accumulate": 2}, None, 30.0, 20.0)
    assert rank_fit(fit) == (True, 1.5)
    assert fit.to_dict() == {
        "fits": False,
        "settings": {"accumulate": 2},
        "memory_bytes": 30,
        "device_bytes": 20,
        "step_seconds": None,
    }


@pytest.mark.slow
def test_the_first_stage_keeps_one_micro_batch_for_each_stage():
    def measure(stages):
        model = {"name": "decoder", "width": 512, "depth": 2 * stages, "heads": 2, "hidden": 512, "vocabulary": 256}
        settings = {"optimizer": {"name": "sgd", "lr": 0.1}, "mesh": {"stages": stages}, "accumulate": 8}
        moments = plan(Scenario(steps=1, workload=model, **settings)).memory.moments["none"]
        forward = [moment.activations for moment in moments if moment.what == "forward"]
        return forward[0]

    # When a micro-batch begins, the others are all that is kept.
    assert measure(4) == 3 * measure(2) > 0
