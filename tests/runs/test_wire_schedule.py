"""What crosses between replicas, and when: no padding, one wait per dependent message, and overlap for every method."""

from math import ceil

import pytest

import simdist
from simdist import Scenario
from simdist._src.extras.planner.core import plan
from simdist._src.extras.planner.model_scenarios import vary_scenario
from simdist._src.extras.planner.retiming import retime_step
from simdist._src.runs.scenario.overrides import override
from simdist.optimizers import OrthDion
from tests.runs.resumed_runs import call

__all__ = ["call"]

WIDTH = 16
HIDDEN = 40
DEPTH = 3
VOCABULARY = 256
RANK = 2
MATRICES = DEPTH * [*4 * [(WIDTH, WIDTH)], *2 * [(HIDDEN, WIDTH)], (WIDTH, HIDDEN)]
OTHERS = [*2 * [(VOCABULARY, WIDTH)], *(2 * DEPTH + 1) * [(WIDTH, 1)]]
ORTH_DION = {"name": "orth_dion", "lr": 0.02, "rank": RANK}
INT4 = "int4(bucket=64)"
TABLES = {"embedding": {"name": "touched_rows", "codec": INT4}, "head": {"name": "error_feedback", "codec": INT4}}
RECIPE = {"optimizer": {**ORTH_DION, "factor_codec": INT4}, "compression.replicas": {"groups": TABLES}}
NESTEROV = {"name": "sgd", "lr": 0.8, "momentum": 0.6, "nesterov": True}
BETTER = {"mesh.one_hop": True, "overlap.policy": "dataflow"}
#: As fast as ``cpu-core``, but without its cost for each operator and bucket.
FUSED_DEVICE = {"compute.device": "custom", "compute.peak_flops": 1e11}


def make_scenario(replicas=2, shards=1, **changes):
    workload = {"width": WIDTH, "depth": DEPTH, "heads": 2, "hidden": HIDDEN, "context": 8, "batch": 1}
    base = {
        "steps": 2,
        "workload": {"name": "byte_gpt", "validation_batches": 1, **workload},
        "mesh": {"replicas": replicas, "shards": shards},
        "optimizer": {"name": "adamw", "lr": 1e-3},
        "network": {"topology": "sites", "site_size": shards, "bandwidth": 1e8, "latency": 1e-3, "window": "1TB"},
        "compute": {"device": "cpu-core"},
    }
    return override(Scenario.from_dict(base), changes)


def plan_cycle(replicas=2, shards=1, **changes):
    return plan(vary_scenario(make_scenario(replicas, shards), changes))


def count_crossing_bytes(estimate):
    """Return the bytes that each worker sends to other replicas per step."""
    return sum(size for (_, axis), size in estimate.sent.items() if axis == "replicas")


def train(folder, replicas=2, shards=1, **changes):
    return simdist.run(make_scenario(replicas, shards, **changes), folder, progress=False)


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize(("replicas", "shards"), [(2, 1), (4, 1), (5, 1), (2, 2), (2, 3), (3, 5), (2, 8)])
@pytest.mark.parametrize("codec", [None, "fp32"])
def test_factors_cost_their_closed_form_for_any_number_of_shards(replicas, shards, codec):
    factors = sum(ceil(m / shards) * RANK + n * RANK / shards for m, n in MATRICES)
    others = sum(ceil(m / shards) * n for m, n in OTHERS)
    expected = 2 * (replicas - 1) / replicas * 4 * (factors + others)
    sent = count_crossing_bytes(plan_cycle(replicas, shards, optimizer={**ORTH_DION, "factor_codec": codec}))
    # A slice of P is rounded up to whole elements.
    assert expected <= sent + 1e-6 <= expected + 2 * 4 * (len(MATRICES) + replicas)


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"mesh.send_padding": True}, {"mesh.matrix_batches": "owners"}])
def test_the_padded_form_remains_available(setting):
    padded = {(WIDTH, WIDTH): 16, (HIDDEN, WIDTH): 8, (WIDTH, HIDDEN): 8}
    numbers = sum(count * (m + n) * RANK for (m, n), count in padded.items()) + sum(m * n for m, n in OTHERS)
    assert count_crossing_bytes(plan_cycle(2, 8, optimizer=ORTH_DION, **setting)) == 4 * numbers / 8


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize(("replicas", "shards"), [(4, 1), (2, 4)])
@pytest.mark.parametrize("optimizer", [ORTH_DION, {**ORTH_DION, "factor_codec": "bf16"}, {"name": "muon", "lr": 0.02}])
def test_leaving_out_the_padding_changes_no_update(tmp_path, replicas, shards, optimizer):
    changes = {"optimizer": optimizer, "engine.name": "stacked", "dtype": "float64"}
    runs = [
        train(tmp_path / str(pads), replicas, shards, **changes, **{"mesh.send_padding": pads})
        for pads in (True, False)
    ]
    # More than two replicas attribute the rounding of a codec by slices, which the padding shifts.
    tolerance = 1e-4 if "factor_codec" in optimizer and replicas > 2 else 1e-12
    assert runs[1].summary["final_val_loss"] == pytest.approx(runs[0].summary["final_val_loss"], rel=tolerance)


class ShapeRecorder(OrthDion):
    """Observes the shapes of the factors that an override gets."""

    async def exchange_factor(self, stack, part, factor, channel):
        SEEN_SHAPES.add((stack.shape, part, tuple(factor.shape[-3:])))
        return await super().exchange_factor(stack, part, factor, channel)


SEEN_SHAPES = set()


@pytest.mark.slow
def test_an_override_gets_whole_rows_of_the_real_matrices(tmp_path):
    own = train(tmp_path / "own", 2, 4, optimizer=ShapeRecorder(lr=0.02, rank=RANK))
    down = {(part, shape) for matrix, part, shape in SEEN_SHAPES if matrix == (WIDTH, HIDDEN)}
    assert down == {("P", (DEPTH, HIDDEN // 4, RANK)), ("W", (DEPTH, WIDTH // 4, RANK))}
    built_in = train(tmp_path / "built-in", 2, 4, optimizer={**ORTH_DION, "cleared": "own"})
    assert own.summary["final_val_loss"] == pytest.approx(built_in.summary["final_val_loss"], rel=1e-6)


#: Each method's longest chain of messages between replicas that depend on each other, in one cycle.
DEPENDENCIES = [
    *(({"optimizer.name": name}, 1) for name in ("adamw", "lion", "signum", "frugal")),
    ({"optimizer": {"name": "muon", "lr": 0.02, "form": "gather"}}, 1),
    ({"optimizer": {"name": "ef21_muon", "lr": 0.02, "codec": "topk", "form": "gather"}}, 1),
    ({"optimizer.name": "sam"}, 2),
    ({"optimizer.name": "dion"}, 2),
    ({"optimizer": ORTH_DION}, 2),
    (RECIPE, 2),
    *(({"wire.grads": codec}, 1) for codec in ("bf16", "int8", "topk", "randk")),
    *(
        ({"compression.replicas": name}, 1)
        for name in ("demo", "ef21", "majority_vote", "median", "krum", "sparseloco")
    ),
    *(({"compression.replicas": {"name": "error_feedback", "codec": codec}}, 1) for codec in ("bf16", "sign", "randk")),
    ({"compression.replicas": {"name": "error_feedback", "codec": "int8", "way_back": "exact"}}, 1),
    ({"compression.replicas": "touched_rows"}, 2),
    *(({"compression.replicas": {"name": "powersgd", "matrices": kind}}, 2) for kind in ("shard", "whole")),
    *(({"schedule": {"name": name, "every": 2}}, 1) for name in ("diloco", "muloco", "sparseloco", "local_sgd")),
    ({"schedule": {"name": "muloco", "every": 2, "outer": {**ORTH_DION, "auxiliary": NESTEROV}}}, 2),
]


@pytest.mark.slow
@pytest.mark.cover(5)
@pytest.mark.parametrize(("changes", "dependencies"), DEPENDENCIES, ids=str)
@pytest.mark.parametrize("shards", [1, 2])
def test_a_method_waits_for_the_latency_once_for_each_dependent_message(changes, dependencies, shards):
    # Buckets that take turns would each add a latency.
    estimate = plan_cycle(2, shards, **changes, **BETTER, **{"network.latency": 10, "overlap.in_turn": False})
    longer = retime_step(estimate, override(estimate.scenario, {"network.latency": 11}))
    assert (longer - estimate.step_seconds) * estimate.steps == pytest.approx(dependencies, abs=0.01)
    # Messages for halves of a tensor each have a header of their own.
    assert count_crossing_bytes(estimate) <= 1.01 * count_crossing_bytes(plan_cycle(2, shards, **changes))


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "shards"), [(2, 4), (4, 1)])
def test_leaving_out_the_padding_adds_no_wait(replicas, shards):
    def count_latencies(pads):
        changes = {"optimizer": ORTH_DION, "mesh.send_padding": pads, "network.latency": 10, "workload.depth": 2}
        estimate = plan_cycle(replicas, shards, **changes)
        return retime_step(estimate, override(estimate.scenario, {"network.latency": 11})) - estimate.step_seconds

    assert count_latencies(False) == pytest.approx(count_latencies(True), abs=0.01)


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize(
    "changes",
    [
        {"wire.grads": "bf16"},
        {"optimizer": ORTH_DION},
        {"compression.replicas": "majority_vote"},
        {"compression.replicas": "median"},
        {"compression.replicas": {"name": "error_feedback", "codec": "bf16"}},
    ],
    ids=str,
)
def test_one_hop_changes_no_update_if_nothing_is_quantized_twice(tmp_path, changes):
    runs = [train(tmp_path / str(hop), **changes, **{"mesh.one_hop": hop}) for hop in (False, True)]
    assert runs[0].summary["params_sha256"] == runs[1].summary["params_sha256"]
    assert set(runs[1].ledger.op) == {"all_gather"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"wire.grads": "sign"}, {"compression.replicas": {"name": "error_feedback", "codec": "sign"}}]
)
def test_one_hop_averages_the_messages_without_a_second_rounding(tmp_path, changes):
    sgd = {"optimizer": {"name": "sgd", "lr": 1.0}, "steps": 1, "mesh.one_hop": True, "dtype": "float64"}
    before = train(tmp_path / "before", **{**sgd, "optimizer": {"name": "sgd", "lr": 1e-30}}).parameters
    after = train(tmp_path / "after", **sgd, **changes).parameters
    # Two replicas send +-a and +-b, whose means have two magnitudes. Encoding them again would leave one in each half.
    name = next(name for name, x in before.items() if x.shape == (WIDTH, WIDTH))
    step = (before[name] - after[name]).abs()[0]
    assert len(step.round(decimals=9).unique()) == 2


def measure_exposed_share(shards, **changes):
    """Return the share of a short transfer that prolongs the step, for a model whose blocks are most of it."""
    deep = {"workload.depth": 16, "workload.width": 128, "workload.hidden": 512, "workload.context": 64}
    estimate = plan_cycle(2, shards, **{**deep, **BETTER, **changes, "network.latency": 0, "overlap.buckets": 8})
    bits = 8 * count_crossing_bytes(estimate) * shards
    transfer = estimate.busy["backward"] / 4
    slow, fast = (
        retime_step(estimate, override(estimate.scenario, {"network.bandwidth": rate}))
        for rate in (bits / transfer, 1e15)
    )
    return (slow - fast) / transfer, estimate.notes


LOW_RANK = {"optimizer": {**ORTH_DION, "rank": 32}}
POWERSGD = {"compression.replicas": {"name": "powersgd", "rank": 16, "matrices": "whole"}}


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize(
    "changes", [{}, LOW_RANK, {"optimizer": {"name": "dion", "lr": 0.02, "rank": 32}}, POWERSGD], ids=str
)
@pytest.mark.parametrize("shards", [1, 4])
def test_most_of_the_transfer_overlaps_with_the_backward_pass(changes, shards):
    share, notes = measure_exposed_share(shards, **changes)
    assert share < 0.3
    assert not [note for note in notes if note.startswith("overlap")]


@pytest.mark.parametrize(
    "changes",
    [
        {**LOW_RANK, "clip_grad_norm": 1.0, "clip_grad_scope": "replica"},
        {"optimizer": {"name": "ada_orth_dion", "lr": 0.02, "rank": 32, "replica_sync": "factors"}},
    ],
    ids=str,
)
def test_what_needs_all_gradients_rules_out_the_overlap_and_is_named(changes):
    share, notes = measure_exposed_share(1, **changes, **FUSED_DEVICE)  # updates too short to hide a transfer
    assert share > 0.9
    assert len([note for note in notes if note.startswith("overlap")]) == 1


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("shards", [1, 2])
def test_the_policy_changes_only_times_which_retiming_reproduces_on_every_engine(tmp_path, shards):
    changes = {**RECIPE, "mesh.one_hop": True, "diagnostics.every": 1, "accumulate": 2}
    changes |= FUSED_DEVICE  # buckets cost no calls, so that overlap can only help
    plain = train(tmp_path / "plain", 2, shards, **changes, **{"overlap.policy": "none"})
    overlapped = train(tmp_path / "overlapped", 2, shards, **changes, **{"overlap.policy": "dataflow"})
    for key in ("params_sha256", "ledger_sha256"):
        assert overlapped.summary[key] == plain.summary[key]
    (retimed,) = simdist.retime(tmp_path / "plain", {"overlap.policy": "dataflow"})
    assert retimed.summary["simulated_seconds"] == pytest.approx(overlapped.summary["simulated_seconds"], rel=1e-9)
    assert overlapped.summary["simulated_seconds"] < plain.summary["simulated_seconds"]


@pytest.mark.slow
def test_workers_on_their_own_clocks_take_as_long_as_in_lockstep(tmp_path):
    changes = {"optimizer": ORTH_DION, "diagnostics.every": 1, **BETTER}
    runs = [train(tmp_path / str(kind), 2, 2, **changes, **{"engine.lockstep": kind}) for kind in (True, False)]
    assert runs[1].summary["simulated_seconds"] == pytest.approx(runs[0].summary["simulated_seconds"], rel=1e-9)


def test_one_hop_says_that_more_replicas_ignore_it():
    estimates = [plan_cycle(3, **{"mesh.one_hop": hop}) for hop in (False, True)]
    assert estimates[0].ledger.sha256() == estimates[1].ledger.sha256()
    assert [note.partition(":")[0] for note in set(estimates[1].notes) - set(estimates[0].notes)] == ["mesh.one_hop"]


@pytest.mark.slow
def test_an_outer_matrix_optimizer_decays_while_the_tables_keep_nesterov(tmp_path):
    def train_round(name, **schedule):
        rates = {"lr_schedule": {"warmup": 4}, "optimizer": {"name": "muon", "lr": 0.02}, "dtype": "float64"}
        return train(tmp_path / name, **rates, schedule={"name": "muloco", "every": 2, **schedule}).parameters

    outer = {**ORTH_DION, "auxiliary": NESTEROV}
    decayed = train_round("decayed", outer=outer, outer_decay=True)
    # The warm-up's first two factors are 1/4 and 2/4.
    scaled = train_round("scaled", outer={**outer, "lr": 3 / 8 * outer["lr"]})
    nesterov = train_round("nesterov", outer=NESTEROV)
    for name, x in decayed.items():
        assert x.allclose(scaled[name], rtol=0, atol=1e-12), name
        assert x.equal(nesterov[name]) == (x.ndim == 1 or VOCABULARY in x.shape), name
