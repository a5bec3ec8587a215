"""Invariants of every built-in schedule: bytes, engines, resuming, retiming, plans and composition."""

import math
from functools import cache
from typing import NamedTuple

import pandas as pd
import pytest
import torch

import simdist
from simdist._src.engines.inline import InlineOps
from simdist._src.extras.planner.core import plan
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.training.schedules import schedules
from simdist.errors import InputError
from tests.extras.catalog.schedules.federated.lora import LORA_WORKLOAD

STEPS, REPLICAS, SHARDS = 7, 4, 2
#: The teacher below has two 8 x 8 matrices and a bias, in float64.
MATRIX, BIAS = 8 * 64, 8 * 8
MODEL = 2 * MATRIX + BIAS


def all_reduce(size, replicas=REPLICAS):
    """Return the bytes that all workers send in a ring all-reduce of ``size`` bytes, however it is sharded."""
    return 2 * (replicas - 1) * size


def sum_over_shards(count_bytes):
    """Sum ``count_bytes(elements)`` over the shards of the three parameters."""
    return SHARDS * (2 * count_bytes(64 // SHARDS) + count_bytes(8 // SHARDS))


def count_muloco_bytes(elements):
    """Each rank's slice goes to its owner and back, with 2 bits per element and two float32 values."""
    return 2 * REPLICAS * (REPLICAS - 1) * (math.ceil(elements / REPLICAS / 4) + 8)


class Case(NamedTuple):
    """Settings under which a schedule communicates within STEPS steps, and the bytes then sent outside of shard groups.

    ``changes`` replaces sections of the scenario; a schedule that needs its own ``workload`` or ``optimizer``
    supports no other kind.
    """

    settings: dict
    sent: int
    shards: int = SHARDS
    changes: dict | None = None


EVERY = {"every": 3}
FEDERATED = {**EVERY, "clients": 5}
#: Two replicas of two stages. Each of a step's three micro-batches passes one number each way per replica and shard.
STAGED = {"mesh": {"replicas": 2, "stages": 2, "shards": SHARDS}, "accumulate": 3}
BOUNDARY = STEPS * 3 * 2 * SHARDS * 2 * 8
#: A decoder with 5,032 parameters, 40 of them norm gains, and four tokens per micro-batch.
DECODER = {"name": "byte_gpt", "width": 8, "depth": 2, "heads": 2, "hidden": 8, "context": 4, "batch": 1}
STAGED_DECODER = {**STAGED, "workload": {**DECODER, "validation_batches": 1}}
TOKENS = STEPS * 3 * 2 * SHARDS * 4
PLAIN_SGD = {"optimizer": {"name": "sgd", "lr": 0.05}}
CASES = {
    "every_step": Case({}, 7 * all_reduce(MODEL)),
    "lookahead": Case(EVERY, 7 * all_reduce(MODEL)),
    # With two micro-batches at most, the test runs once: all workers average the gradient and a sum of squares.
    "adadagrad": Case(
        {"every": 4, "eta": 1e-3, "max_batch": 16}, 7 * all_reduce(MODEL) + all_reduce(MODEL + 8, REPLICAS * SHARDS)
    ),
    "diloco": Case(EVERY, 2 * all_reduce(MODEL)),
    "local_sgd": Case({"every": 2, "warmup": 2}, (2 + 2) * all_reduce(MODEL)),
    "slowmo": Case(EVERY, 2 * all_reduce(MODEL)),
    # The last round ends with the run.
    "qsr": Case(EVERY, 3 * all_reduce(MODEL)),
    # The bias and the second matrix are sent after steps 3 and 6, and the first matrix after steps 2 and 5.
    "streaming_diloco": Case({**EVERY, "fragments": 2, "delay": 1}, 2 * all_reduce(MODEL)),
    "muloco": Case(EVERY, 2 * sum_over_shards(count_muloco_bytes)),
    # An eighth of a matrix shard is as large as a bias shard, which is kept in full.
    # Four 12-bit indices, four 2-bit values and 24 bytes of statistics go to every other replica.
    "sparseloco": Case(
        {**EVERY, "compression": {"k": 512}}, 2 * sum_over_shards(lambda _: REPLICAS * (REPLICAS - 1) * (6 + 1 + 24))
    ),
    "sparta": Case({"fraction": 0.1}, 7 * SHARDS * all_reduce(8 * math.ceil(0.1 * MODEL / 8 / SHARDS))),
    # Parameters after each step, first moments after two steps and second moments after one.
    "des_loc": Case({"every": 1}, (7 + 2 + 1) * all_reduce(MODEL)),
    "mt_dao": Case(EVERY, 2 * 3 * all_reduce(MODEL)),
    # Three rounds start with an average of the statistic, and two end with an average of the parameters.
    "savic": Case(EVERY, (3 + 2) * all_reduce(MODEL)),
    # Two pairs average their changes and their slow weights.
    "noloco": Case(EVERY, 2 * 2 * 2 * all_reduce(MODEL, 2)),
    # Each matrix has two experts of two replicas each, and all replicas share the bias.
    "dipaco": Case(EVERY, 2 * (2 * 2 * all_reduce(MATRIX, 2) + all_reduce(BIAS))),
    "gossip": Case({}, 7 * REPLICAS * 2 * MODEL),
    # Every replica receives from a peer after steps 2 and 4. Step 6 is in the window, and step 7 is the last.
    "single_merge": Case(
        {"every": 2, "edge_probability": 1, "window": 0.3}, 2 * REPLICAS * MODEL + 2 * all_reduce(MODEL)
    ),
    "dfedsam": Case({**EVERY, "gossip_steps": 2, "graph": "regular", "degree": 2, "redraw": True}, 4 * 8 * MODEL),
    # The seed draws 14 exchanges, and both ends of each send one vector.
    "dadao": Case({"strong_convexity": 0.1}, 14 * 2 * MODEL, changes=PLAIN_SGD),
    # Seven models go to aggregators and eight come back, each with a view, a ping and a reply. Four pings time out.
    "modest": Case(
        {**EVERY, "sample_size": 3, "aggregators": 2, "membership": [{"step": 2, "replica": 3, "event": "crash"}]},
        15 * (MODEL + SHARDS * (REPLICAS * 16 + 2 * 12)) + 4 * SHARDS * 12,
    ),
    # Three clients download in steps 1, 4 and 7, and upload in steps 3 and 6.
    **dict.fromkeys(("fedavg", "fedprox", "fedspeed"), Case(FEDERATED, 3 * (3 + 2) * MODEL)),
    # Two clusters take one bit per element, after 13 bytes and the two cluster sizes.
    "fedzip": Case(
        FEDERATED,
        3 * 3 * MODEL + 3 * 2 * sum_over_shards(lambda n: 13 + math.ceil((2 * n.bit_length() + n) / 8)),
        changes={"wire": {"outer": "fedzip(clusters=2, code=huffman)"}},
    ),
    # The clients hold the first matrix, and pass one number each way per step and shard.
    "split_learning": Case(FEDERATED, 3 * (3 + 2) * MATRIX + 3 * STEPS * SHARDS * 2 * 8),
    # Both factors have 12 numbers. B travels both ways, and A only to the clients.
    "fedsvd": Case(FEDERATED, 3 * 8 * ((3 + 2) * 12 + 3 * 12), changes={"workload": LORA_WORKLOAD}),
    "scaffold": Case(FEDERATED, 2 * 3 * (3 + 2) * MODEL),
    "delta_sgd": Case(FEDERATED, 3 * (3 + 2) * MODEL, changes=PLAIN_SGD),
    # Each worker gathers the parameters of the other replicas.
    "monna": Case({}, 7 * REPLICAS * (REPLICAS - 1) * MODEL),
    # Without stragglers, each of the three trainers receives the parameters and sends one coded gradient.
    "gradient_coding": Case({}, 7 * 3 * 2 * MODEL, shards=1),
    # One push and one pull per update, and a last pair that stops each of the other two trainers.
    "async_server": Case({}, (7 + 2) * 2 * MODEL, shards=1),
    # Three replicas push three times and pull twice; the fourth hosts the server.
    "async_local_sgd": Case(EVERY, 3 * (3 + 2) * MODEL),
    # Per step and direction, four workers send three flags and a notice, gather 3 x 5 floats each, and sum one float.
    "sentinel": Case(
        {"warmup": 3, "strikes": 2, "attack": {"kind": "mixed", "direction": "both", "stages": [0, 1]}},
        BOUNDARY + 7 * all_reduce(MODEL, 2) + 7 * 2 * (4 * (3 + 1) + 4 * 3 * 60 + all_reduce(4)),
        changes=STAGED,
    ),
    "pipeline": Case({"order": "gpipe"}, BOUNDARY + 7 * all_reduce(MODEL, 2), changes=STAGED),
    "async_pipeline": Case({}, BOUNDARY + 7 * all_reduce(MODEL, 2), changes=STAGED),
    # A worker of the first stage has 32 elements, and one of the second stage 36.
    "async_mesh": Case(
        {"fraction": 0.25, "delay": 2}, BOUNDARY + 7 * SHARDS * all_reduce(8 * (8 + 9), 2), changes=STAGED
    ),
    # Two coordinates pass each way per token, and its id forward.
    "subspace": Case({"rank": 2}, TOKENS * (2 * 2 * 8 + 1) + 7 * all_reduce(8 * 5032, 2), changes=STAGED_DECODER),
    # Each replica sends two 8 x 8 transforms, and the norm gains are frozen.
    "upm": Case(EVERY, TOKENS * 2 * 8 * 8 + 2 * 2 * MATRIX + 7 * all_reduce(8 * 4992, 2), changes=STAGED_DECODER),
    # The seed synchronizes after steps 2, 4, 6 and 7.
    "proxskip": Case({"probability": 0.5}, 4 * all_reduce(MODEL), changes=PLAIN_SGD),
    "diff2": Case({"restart": 3}, 7 * 3 * 2 * MODEL, shards=1),
    "fed_curriculum": Case(FEDERATED, 3 * (3 + 2) * MODEL, shards=1),
    "wafl": Case({**FEDERATED, "iterations": 1, "step_size": 0.1}, 3 * (3 + 2) * MODEL),
    # Both clients upload a surrogate of two tensors, and download the sum.
    "fsgld": Case({"every": 2, "clients": 2}, (4 + 3 + 2 * 4) * MODEL, changes={**PLAIN_SGD, "mesh": {"replicas": 2}}),
}
TIMELESS = [name for name in CASES if schedules.get(name).timeless]
DEVICE = {"device": "custom", "peak_flops": 1e7, "mfu": 1.0}
#: Orth-Dion with a stochastic codec and a straggler.
COMPOSED = {
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
    "wire": {"grads": "int8"},
    "compute": {**DEVICE, "speeds": {2: 0.25}},
}


#: One schedule of each family is composed with sharding, which more than doubles the cost of a run.
SHARDED = {
    "every_step",
    "streaming_diloco",
    "des_loc",
    "gossip",
    "scaffold",
    "async_local_sgd",
    "async_mesh",
    "sentinel",
}


def compose(name):
    mesh = (CASES[name].changes or {}).get("mesh", {"replicas": REPLICAS})
    straggler = min(2, mesh["replicas"] * mesh.get("stages", 1) - 1)
    unsharded = {"mesh": {**mesh, "shards": 1}, "compute": {**DEVICE, "speeds": {straggler: 0.25}}}
    return COMPOSED if name in SHARDED else COMPOSED | unsharded


def configure(name, **changes):
    settings = {
        "steps": STEPS,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 8, "columns": 8, "heterogeneity": 0.1},
        "mesh": {"replicas": REPLICAS, "shards": CASES[name].shards},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "schedule": {"name": name, **CASES[name].settings},
        "network": {"bandwidth": "100Mbit/s", "latency": "10us", "collectives": "ring"},
        "compute": DEVICE,
        "evaluation": {"every": 3},
    }
    own = CASES[name].changes or {}
    required = {key: own[key] for key in own.keys() & {"optimizer"}}
    return Scenario.from_dict({**settings, **own, **changes, **required})


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    def train(name, on_step=None, **changes):
        folder = tmp_path_factory.mktemp(name) / "run"
        return simdist.run(configure(name, **changes), folder, progress=False, on_step=on_step)

    return train


@pytest.fixture(scope="module")
def plain(train):
    """A function that returns a schedule's inline run, which is shared between tests."""
    return cache(train)


@pytest.fixture(scope="module")
def composed(train):
    """A function that returns a schedule's inline run with COMPOSED, which is shared between tests."""
    return cache(lambda name: train(name, **compose(name)))


def assert_same_run(first, second, evaluated=None):
    """``evaluated`` is a step that ``first`` evaluated only because it was once its last."""
    for key in ("params_sha256", "ledger_sha256", "simulated_seconds"):
        assert first.summary[key] == second.summary[key], key
    ours, theirs = (run.steps.drop(columns="wall_seconds") for run in (first, second))
    if evaluated is not None:
        ours.loc[evaluated - 1, ours.filter(regex="^val_loss|_drift$").columns] = math.nan
    pd.testing.assert_frame_equal(ours, theirs, check_exact=True)


def test_every_built_in_schedule_has_a_case():
    assert {name for name, cls in schedules.items() if cls.__module__.startswith("simdist.")} == CASES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_bytes_between_replicas_equal_the_closed_form(name, plain):
    run = plain(name)
    assert run.ledger[run.ledger.axis != "shards"].sent_bytes_total.sum() == CASES[name].sent


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", ["diloco", "streaming_diloco", "sparta", "dipaco", "async_local_sgd"])
def test_the_outer_codec_applies_only_to_parameter_changes(name, train):
    ledger = train(name, wire={"outer": "bf16"}).ledger
    changes = ledger.purpose.isin(["outer_sync", "outer_push"])
    assert set(ledger[changes].codec) == {"bf16"}
    assert set(ledger[~changes & (ledger.payload_bytes > 0)].codec) == {"fp64"}


# A plan cannot know when AdAdaGrad's batch grows, or the sizes of FedZip's messages.
@pytest.mark.slow
@pytest.mark.cover(9)
@pytest.mark.parametrize("name", [name for name in TIMELESS if name not in ("adadagrad", "fedzip")])
def test_a_plan_has_the_bytes_and_times_of_the_run(name, plain):
    run = plain(name)
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]


# Cases with the same kind of actor are adjacent, so that they share processes.
BY_ACTOR_KIND = sorted(CASES, key=lambda name: configure(name, **compose(name)).lockstep)
OTHER_TIMING = {"network": {"bandwidth": "1Mbit/s", "latency": "1ms"}, "overlap": {"policy": "fsdp"}}


# CI runs at least one schedule of each family.
@pytest.mark.slow
@pytest.mark.cover(
    ids=[
        "^(slowmo|streaming_diloco|sparta|mt_dao|async_local_sgd|adadagrad)$",
        "^(gossip|dadao|fedavg|subspace|monna|fsgld)$",
    ]
)
@pytest.mark.parametrize("name", BY_ACTOR_KIND)
def test_run_resumed_on_ray_equals_a_retimed_inline_run(name, train, composed, warm_actors):
    """Check resuming, Ray and retiming with one run. With ``--all-cases``, the next tests tell which of them failed."""
    expected, timing = composed(name), OTHER_TIMING if name in TIMELESS else {}
    # Most cases synchronize in steps 3 and 6, so the run stops within a round and at its end.
    run = train(name, on_step=lambda row: row["step"] == 2, **compose(name), **timing)
    run = simdist.resume(run, on_step=lambda row: row["step"] == 3, progress=False)
    assert run.summary["status"] == "stopped"
    run = simdist.resume(run, settings={"engine.name": "ray", "engine.actors": 2}, progress=False)
    if timing:
        (expected,) = simdist.retime(expected, {key: run.scenario.to_dict()[key] for key in timing})
    assert_same_run(run, expected)


@pytest.mark.slow
@pytest.mark.cover(ids=["^async_server"])
@pytest.mark.parametrize("name", BY_ACTOR_KIND)
def test_ray_equals_inline(name, train, composed, warm_actors):
    assert_same_run(train(name, **compose(name), engine={"name": "ray", "actors": 2}), composed(name))


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", TIMELESS)
def test_stacked_equals_inline_up_to_rounding(name, train, plain):
    stacked, inline = train(name, engine={"name": "stacked"}), plain(name)
    assert stacked.summary["ledger_sha256"] == inline.summary["ledger_sha256"]
    torch.testing.assert_close(stacked.parameters, inline.parameters, rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.cover(ids=["^streaming_diloco"])
@pytest.mark.parametrize("name", CASES)
def test_resuming_after_every_step_is_exact(name, train, composed):
    run = train(name, on_step=lambda row: True, **compose(name))
    while run.summary["status"] == "stopped":
        run = simdist.resume(run, on_step=lambda row: row["step"] < STEPS, progress=False)
    assert_same_run(run, composed(name))


#: Schedules whose values depend on timing or on the total number of steps.
FIXED_LENGTH = {"diff2", "single_merge", "async_pipeline", "async_mesh"} | (CASES.keys() - set(TIMELESS))


@pytest.mark.slow
@pytest.mark.cover(1, ids=["^(gossip|scaffold|pipeline|qsr|async_server|async_pipeline)$"])
@pytest.mark.parametrize("name", CASES)
def test_extended_run_equals_a_straight_run_or_is_rejected(name, train, composed):
    run = train(name, **compose(name), steps=3, checkpoint={"every": 1})
    torch.testing.assert_close(simdist.load(run.folder).parameters, run.parameters, rtol=0, atol=0)
    if name in FIXED_LENGTH:
        with pytest.raises(InputError, match=f"steps was 3 .* 7.*{name}"):
            simdist.resume(run, steps=STEPS, progress=False)
        return
    trained = []
    for steps in (5, STEPS):  # from the end of a round, and from within one
        run = simdist.resume(run, steps=steps, progress=False, on_step=lambda row: trained.append(row["step"]))
    assert trained == ([4, 5, 5, 6, 7] if name == "qsr" else [4, 5, 6, 7])
    assert_same_run(run, composed(name), evaluated=5)


@pytest.mark.slow
@pytest.mark.cover(ids=["^(modest|async_server)$"])
@pytest.mark.parametrize("name", [name for name in CASES if not configure(name).lockstep])
def test_stopped_run_has_the_model_that_its_last_step_evaluated(name, train):
    run = train(name, on_step=lambda row: row["step"] == 3, **compose(name))
    torch.testing.assert_close(simdist.load(run.folder).parameters, run.parameters, rtol=0, atol=0)
    if name in FIXED_LENGTH:
        task = build_task(run.scenario)
        losses = InlineOps(0, 1).evaluate(task.judge, dict(run.parameters), {}, task.validation)
        assert losses.mean().item() == pytest.approx(run.summary["final_val_loss"], rel=1e-12)
    else:
        shorter = train(name, steps=run.summary["steps"], **compose(name))
        assert run.summary["params_sha256"] == shorter.summary["params_sha256"]


@pytest.mark.slow
@pytest.mark.cover(ids=["^diloco"])
@pytest.mark.parametrize("name", TIMELESS)
def test_retiming_equals_a_fresh_run(name, train, composed):
    recorded, fresh = composed(name), train(name, **compose(name), **OTHER_TIMING)
    assert recorded.summary["params_sha256"] == fresh.summary["params_sha256"]
    (retimed,) = simdist.retime(recorded, {key: fresh.scenario.to_dict()[key] for key in OTHER_TIMING})
    assert retimed.steps[[*TIME_COLUMNS]].equals(fresh.steps[[*TIME_COLUMNS]])


#: Schedules that choose the parameters to exchange among those of each stage.
SELECTING = {"sparta", "streaming_diloco"}


@pytest.mark.slow
@pytest.mark.cover(2, ids=["^(every_step|diloco|streaming_diloco|des_loc|noloco|gossip)$"])
@pytest.mark.parametrize(
    "name", [n for n, case in CASES.items() if schedules.get(n).supports_stages and not case.changes]
)
def test_pipelined_training_matches_the_unstaged_model(name, train):
    mesh = {"replicas": REPLICAS, "shards": 1}
    staged, whole = train(name, mesh={**mesh, "stages": 2}, accumulate=2), train(name, mesh=mesh, accumulate=2)
    if name in SELECTING:
        assert staged.summary["final_val_loss"] == pytest.approx(whole.summary["final_val_loss"], rel=0.02)
        return
    torch.testing.assert_close(staged.parameters, whole.parameters, rtol=0, atol=1e-10)
    columns = ["train_loss", "val_loss", "replica_drift"]
    pd.testing.assert_frame_equal(staged.steps[columns], whole.steps[columns], rtol=0, atol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("bandwidth", ["100kbit/s", "100Mbit/s"])
def test_non_blocking_collectives_take_the_same_time_without_lockstep(bandwidth, train):
    network = {"bandwidth": bandwidth, "latency": "10us", "collectives": "ring"}
    settings = {"network": network, "mesh": {"replicas": REPLICAS}}
    first, second = (train("streaming_diloco", **settings, engine={"lockstep": x}) for x in (True, False))
    assert first.summary["params_sha256"] == second.summary["params_sha256"]
    assert first.steps.sent_bytes_total.equals(second.steps.sent_bytes_total)
    assert first.steps.simulated_seconds.tolist() == pytest.approx(second.steps.simulated_seconds.tolist(), rel=1e-9)


def build_normalized_model():
    return torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2))


def build_dataset():
    x = torch.randn(128, 6, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(3 * x + 2, x[:, :2].tanh())


@pytest.mark.slow
@pytest.mark.cover(
    1, ids=["^(every_step|diloco|des_loc|gossip|dadao|modest|fedavg|split_learning|gradient_coding|async_[a-z_]+)$"]
)
@pytest.mark.parametrize(
    "name", [name for name, case in CASES.items() if "workload" not in (case.changes or {}) and name != "diff2"]
)
def test_batch_norm_statistics_are_trained_and_evaluated(name, train):
    workload = {"name": "module", "model": build_normalized_model, "dataset": build_dataset, "batch": 4}
    schedule = {"name": name, **{key: x for key, x in CASES[name].settings.items() if key != "max_batch"}}
    run = train(name, workload={**workload, "loss": "torch.nn.functional:mse_loss"}, schedule=schedule)
    assert run.parameters["1.running_mean"].abs().max() > 0.1
    assert math.isfinite(run.summary["final_val_loss"])


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["diloco", "streaming_diloco", "des_loc", "lookahead", "gossip"])
@pytest.mark.parametrize(
    "optimizer",
    [{"name": "torch.optim:Adafactor"}, {"name": "ada_orth_dion", "rank": 2, "rank_min": 1, "rank_multiple": 1}],
    ids=lambda optimizer: optimizer["name"],
)
def test_optimizers_with_gathered_copies_or_adaptive_ranks_train(name, optimizer, train):
    losses = train(name, optimizer={**optimizer, "lr": 0.05}).steps.val_loss.dropna()
    assert losses.iloc[-1] < losses.iloc[0]


ADAPTIVE = {"optimizer": {"name": "ada_orth_dion", "lr": 0.02}}


def test_optimizer_that_would_discard_synchronization_is_rejected(train):
    with pytest.raises(InputError, match=r"optimizer.server"):
        train("local_sgd", optimizer={"name": "ef21_muon", "lr": 0.02, "rank": 2, "server": "topk"})


@pytest.mark.cover(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["streaming_diloco", "lookahead", "slowmo"])
def test_resuming_on_more_shards_continues_the_run(name, train):
    def on_mesh(shards):
        return {"mesh.shards": shards, "workload.batch": 2 // shards}

    settings = {"workload": {"name": "teacher", "rows": 7, "batch": 2}, "mesh": {"replicas": 2}}
    stopped = train(name, on_step=lambda row: row["step"] == 5, **settings)
    resumed = simdist.resume(stopped, settings=on_mesh(2), progress=False)
    torch.testing.assert_close(resumed.parameters, train(name, **settings).parameters, rtol=0, atol=1e-12)
