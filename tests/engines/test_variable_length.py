"""Collectives, messages and whole runs with codecs whose size depends on the data."""

from collections import defaultdict

import pytest
import torch

import simdist
from simdist._src.engines.codec_selection import WireCodecs
from simdist._src.engines.engine import LocalEngine
from simdist._src.engines.variable_length import support_variable_length
from simdist._src.extras.planner.core import plan
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.launch_settings import configure_launch
from simdist._src.runs.storage.step_columns import TIME_COLUMNS
from simdist._src.worker.codecs import VariableLengthCodec, codec_named
from simdist._src.worker.counting.counter import is_counting
from simdist._src.worker.program.program import Program
from simdist.errors import InputError
from simdist.program import MeshShape
from tests.training.schedules.test_invariants import DEVICE, assert_same_run

RANKS, STEPS = 3, 3
DROPOUT = "tests.worker.codecs.test_variable_length:Dropout"
LOSSLESS = "threshold(absolute=0, values=fp64)"


class OneCollective(Program):
    """Runs a collective on a 3 x 6 tensor that has 2 r + 1 nonzero columns on rank r."""

    def __init__(self, call):
        self.call = call

    async def start(self, worker):
        return None

    async def step(self, worker, state, step):
        x = torch.rand(RANKS, 6, generator=torch.Generator().manual_seed(worker.index), dtype=torch.float64)
        x[:, 2 * worker.index + 1 :] = 0
        return await self.call(worker.labelled("grad_reduce", "x", "grads").mesh.replicas, x), {}

    async def parameters(self, worker, state):
        return {}


def run_collective(call, codec):
    wiring = WireCodecs.from_names({"grads": codec})
    program = support_variable_length(OneCollective(call), wiring)
    with LocalEngine.inline(program, MeshShape(RANKS, 1), wiring, 0) as engine:
        (outcome,) = engine.steps(1, 1)
        return engine.states, [(op.op, op.payload_bytes) for wave in outcome.ops for op in wave]


#: An element takes 12 bytes. The largest message has 3 x 5 elements, the largest row 5, and rank 1 has 3 x 3.
GATHERED = [("all_gather", RANKS * 4), ("all_gather", RANKS * 15 * 12)]
SCATTERED = [("all_gather", RANKS * RANKS * 4), ("all_to_all", RANKS * 5 * 12)]
COLLECTIVES = {
    "sum": (lambda axis, x: axis.sum(x), GATHERED),
    "mean": (lambda axis, x: axis.mean(x), GATHERED),
    "all_gather": (lambda axis, x: axis.all_gather(x, -1), GATHERED),
    "reduce_scatter": (lambda axis, x: axis.reduce_scatter(x, -2, mean=True), SCATTERED),
    "all_to_all": (lambda axis, x: axis.all_to_all(x, split_dim=-2, concat_dim=-1), SCATTERED),
    "broadcast": (lambda axis, x: axis.broadcast(x, 1), [("broadcast", 4), ("broadcast", 9 * 12)]),
}


@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_collective_exchanges_sizes_and_then_payloads_padded_to_the_largest(name):
    call, expected = COLLECTIVES[name]
    results, ops = run_collective(call, LOSSLESS)
    assert ops == expected
    torch.testing.assert_close(results, run_collective(call, "fp64")[0], rtol=0, atol=0)


@pytest.mark.parametrize("name", ["all_gather", "all_to_all", "broadcast"])
def test_receivers_draw_the_noise_of_the_sender(name):
    call, _ = COLLECTIVES[name]
    received, exact = (torch.stack(run_collective(call, codec)[0]) for codec in (DROPOUT, "fp64"))
    assert ((received == exact) | (received == 0)).all()
    assert 0 < received.count_nonzero() < exact.count_nonzero()


def configure(**changes):
    settings = {
        "steps": STEPS,
        "dtype": "float64",
        "workload": {"name": "teacher", "rows": 8, "columns": 8, "heterogeneity": 0.1},
        "mesh": {"replicas": RANKS},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "network": {"bandwidth": "100Mbit/s", "latency": "10us", "collectives": "ring"},
        "compute": DEVICE,
    }
    return Scenario.from_dict({**settings, **changes})


@pytest.fixture
def train(tmp_path_factory):
    def train(on_step=None, **changes):
        folder = tmp_path_factory.mktemp("variable") / "run"
        return simdist.run(configure(**changes), folder, progress=False, on_step=on_step)

    return train


def with_feedback(codec, *axes):
    return {"compression": {axis: {"name": "error_feedback", "codec": codec} for axis in axes}}


DILOCO = {"schedule": {"name": "diloco", "every": 2}}
HSDP = {"mesh": {"replicas": 2, "shards": 2}}
STAGES = {"mesh": {"stages": 2}, "accumulate": 2}
#: Each use of a codec, as a function from its name to the scenario's settings.
USES = {
    "ddp": lambda codec: {"wire": {"grads": codec}},
    "hsdp": lambda codec: {**HSDP, "wire": {"grads": codec, "params": codec}},
    "error_feedback": lambda codec: with_feedback(codec, "replicas"),
    "hsdp_error_feedback": lambda codec: {**HSDP, **with_feedback(codec, "replicas", "shards")},
    "diloco": lambda codec: {**DILOCO, "wire": {"outer": codec}},
    "diloco_error_feedback": lambda codec: {**DILOCO, **with_feedback(codec, "replicas")},
    "streaming_diloco": lambda codec: {
        "schedule": {"name": "streaming_diloco", "every": 2, "fragments": 1, "delay": 1},
        "wire": {"outer": codec},
    },
    "onebit_adam": lambda codec: {"optimizer": {"name": "onebit_adam", "lr": 0.01, "warmup_steps": 1, "codec": codec}},
    "gossip": lambda codec: {"schedule": {"name": "gossip"}, "wire": {"params": codec}},
    "pipeline": lambda codec: {**STAGES, "wire": {"activations": codec, "activation_grads": codec}},
}


class Spy(VariableLengthCodec):
    """The threshold codec, which also records the length and the encoded size of each message."""

    name = "spy"

    def compress(self, x, noise):
        data = codec_named("threshold(relative=1)").compress(x, noise)
        ENCODED.extend([] if is_counting() else [(len(x), len(data))])
        return data

    def decompress(self, data, length, dtype, noise):
        return codec_named("threshold").decompress(data, length, dtype, noise)


ENCODED = []


@pytest.mark.slow
@pytest.mark.parametrize("use", ["ddp", "error_feedback", "diloco"])
def test_the_ledger_of_a_reduction_equals_the_closed_form(use, train):
    ENCODED.clear()
    one_matrix = {"name": "teacher", "rows": 8, "columns": 8, "matrices": 1, "heterogeneity": 0.1}
    ledger = train(**USES[use](f"{__name__}:Spy"), workload=one_matrix).ledger
    by_length = defaultdict(list)  # the length identifies the tensor
    for length, size in ENCODED:
        by_length[length].append(size)
    collectives = [sizes[i : i + RANKS] for sizes in by_length.values() for i in range(0, len(sizes), RANKS)]
    assert any(len(set(sizes)) > 1 for sizes in collectives)
    assert ledger.sent_bytes_total.sum() == sum(RANKS * (RANKS - 1) * (4 + max(sizes)) for sizes in collectives)


@pytest.mark.parametrize("use", ["gossip", "pipeline"])
def test_message_bytes_are_payload_plus_size_header(use, train):
    ENCODED.clear()
    ledger = train(**USES[use](f"{__name__}:Spy")).ledger
    assert sorted(ledger[ledger.op == "send"].sent_bytes_total) == sorted(4 + size for _, size in ENCODED)


def test_each_process_group_pads_to_its_own_largest_payload(train):
    ledger = train(**HSDP, **with_feedback("threshold(relative=1)", "replicas")).ledger
    rows = ledger[ledger.codec.str.startswith("threshold")].groupby(["step", "tensor"])
    assert set(rows["groups"].sum()) == {2}
    assert rows.payload_bytes.nunique().max() == 2


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize("use", USES)
def test_a_lossless_codec_trains_like_a_cast(use, train):
    variable, cast = (train(**USES[use](codec)) for codec in (LOSSLESS, "fp64"))
    torch.testing.assert_close(variable.parameters, cast.parameters, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, HSDP])
def test_empty_payloads_cost_only_their_sizes(changes, train):
    ledger = train(**changes, wire={"grads": "threshold(absolute=1e9)"}, overlap={"policy": "fsdp"}).ledger
    gradients = ledger[ledger.purpose == "grad_reduce"]
    assert set(gradients[gradients.sent_bytes_total > 0].codec) == {"sizes"}


@pytest.mark.cover(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [with_feedback("fedzip", "replicas"), {**HSDP, "wire": {"grads": "threshold"}}],
    ids=["one group", "unequal groups"],
)
def test_ray_equals_inline(changes, train, warm_actors):
    assert_same_run(train(**changes, engine={"name": "ray", "actors": 2}), train(**changes))


@pytest.mark.slow
@pytest.mark.parametrize("use", ["error_feedback", "hsdp"])
def test_resuming_is_exact(use, train):
    settings = USES[use](DROPOUT)
    stopped = train(on_step=lambda row: row["step"] == 1, **settings)
    assert_same_run(simdist.resume(stopped, progress=False), train(**settings))


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize(("use", "policy"), [("ddp", "ddp"), ("hsdp", "fsdp"), ("pipeline", "none")])
def test_retiming_equals_a_fresh_run(use, policy, train):
    other = {"network": {"bandwidth": "1Mbit/s", "latency": "1ms"}, "overlap": {"policy": policy}}
    recorded, fresh = train(**USES[use]("threshold")), train(**USES[use]("threshold"), **other)
    (retimed,) = simdist.retime(recorded, {key: fresh.scenario.to_dict()[key] for key in other})
    assert retimed.steps[[*TIME_COLUMNS]].equals(fresh.steps[[*TIME_COLUMNS]])


@pytest.mark.slow
@pytest.mark.parametrize("use", ["ddp", "error_feedback"])
def test_the_stacked_engine_sends_the_same_bytes(use, train):
    stacked = train(**USES[use]("threshold"), engine={"name": "stacked", "lockstep": False})
    inline = train(**USES[use]("threshold"))
    assert stacked.steps.sent_bytes_total.equals(inline.steps.sent_bytes_total)
    torch.testing.assert_close(stacked.parameters, inline.parameters, rtol=0, atol=1e-9)


class Halved(VariableLengthCodec):
    """A cast to bfloat16, whose compression ratio is always 2."""

    name = "halved"

    def compress(self, x, noise):
        return x.bfloat16().view(torch.uint8)

    def decompress(self, data, length, dtype, noise):
        return data.view(torch.bfloat16).to(dtype)


@pytest.mark.slow(quick=1)
@pytest.mark.cover(3)
@pytest.mark.parametrize("use", ["ddp", "hsdp", "hsdp_error_feedback", "streaming_diloco", "pipeline"])
def test_dry_run_with_the_true_ratio_matches_run_bytes_and_time(use, train):
    run = train(**USES[use](f"{__name__}:Halved(expected_ratio=2)"))
    estimate = plan(run.scenario)
    assert estimate.ledger.sha256() == run.summary["ledger_sha256"]
    assert estimate.times[-1].simulated_seconds == run.summary["simulated_seconds"]
    assert any("halved" in note and "expected_ratio" in note for note in estimate.notes)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        (USES["ddp"]("threshold"), "wire.grads"),
        (USES["error_feedback"]("threshold"), "compression.replicas.codec"),
        ({"optimizer": {"name": "ef21_muon", "lr": 0.1, "codec": "threshold"}}, "optimizer.codec"),
        ({"schedule": {"name": "fedzip", "every": 2}}, "wire.outer"),
    ],
)
def test_dry_run_requires_expected_ratio(changes, key):
    with pytest.raises(InputError, match=f"{key}.*expected_ratio"):
        plan(configure(**changes))


@pytest.mark.slow
def test_stacked_workers_in_lockstep_run_one_at_a_time(train):
    run = train(wire={"grads": "threshold"}, engine={"name": "stacked"})
    assert_same_run(run, train(wire={"grads": "threshold"}))


def test_a_launched_script_accepts_variable_sizes_only_for_messages():
    assert configure_launch({"script": "a.py", "wire": {"send": "threshold"}}, 2, {}).launch.wire == {
        "send": "threshold"
    }
    with pytest.raises(InputError, match=r"threshold.*all_reduce"):
        configure_launch({"script": "a.py", "wire": {"all_reduce": "threshold"}}, 2, {})
