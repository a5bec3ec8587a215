"""The relatives of DiLoCo, against public implementations and the simpler methods that they reduce to."""

import pytest
import torch

from simdist._src.runs.builders import build_job, build_task
from simdist._src.runs.scenario.setting_warnings import review_settings
from simdist.errors import InputError
from tests.training.schedules.test_cross_replica_traffic import rows
from tests.training.schedules.test_training_pass import Trained, close, scenario

TEACHER = {"name": "teacher", "rows": 2, "columns": 2, "matrices": 3, "heterogeneity": 0.1}
SGD = {"name": "sgd", "lr": 0.1}
AVERAGE = {"name": "sgd", "lr": 1.0}


def configure(schedule, mesh=(2, 1), **changes):
    return scenario(mesh, **{"workload": TEACHER, "steps": 15, "schedule": schedule, **changes})


def train(schedule, mesh=(2, 1), **changes):
    return Trained(configure(schedule, mesh, **changes))


def first_elements(trained):
    return torch.cat([trained.params["bias"], trained.params["matrices.0"].flatten()]).tolist()


def list_sync_steps(trained):
    return sorted({step for step, _, axis, *_ in rows(trained) if axis == "replicas"})


#: By (delay, alpha): the mean of two replicas under ``torchft.local_sgd.DiLoCo`` 0.2.0 after 15 steps on TEACHER's
#: batches, with two strided fragments, ``sync_every=6``, AdamW(0.01, (0.9, 0.95)) and Nesterov SGD(0.7, 0.9).
TORCHFT = {
    (0, 0.0): [0.404158365272, 0.440550241446, -1.439308283012, 0.255550265452, -0.609785361841, -0.577326675842],
    (2, 0.0): [0.511177971635, 0.552643451272, -1.503358460159, 0.191639683126, -0.673684776727, -0.636167202536],
    (1, 0.5): [0.486974385738, 0.527020476105, -1.492437709137, 0.202729507141, -0.662791085804, -0.626324490104],
}


@pytest.mark.external
@pytest.mark.slow(quick=1)
@pytest.mark.parametrize(("delay", "alpha"), TORCHFT)
def test_streaming_diloco_matches_torchft(delay, alpha):
    trained = train({"name": "streaming_diloco", "every": 6, "fragments": 2, "delay": delay, "alpha": alpha})
    assert first_elements(trained) == pytest.approx(TORCHFT[delay, alpha], abs=1e-11)


@pytest.mark.external
def test_slowmo_matches_fairscale():
    """``SlowMoDistributedDataParallel._perform_local_optimization`` of fairscale 0.4.13, on the same batches."""
    trained = train({"name": "slowmo", "every": 3, "lr": 0.9}, optimizer=SGD, lr_schedule={"shape": "linear"})
    expected = [0.350230650918, -0.353394989188, -0.85600007836, 0.62526593285, -0.192112126869, -0.577872312686]
    assert first_elements(trained) == pytest.approx(expected, abs=1e-11)


@pytest.mark.external
@pytest.mark.slow
def test_qsr_sync_steps_match_the_reference_implementation():
    """``LocalOptimizer`` of hmgxr128/QSR at 0ac44f1, with ``min_h=init_h=4`` and the same learning rates."""
    settings = {"steps": 100, "optimizer": {**SGD, "lr": 0.008}, "lr_schedule": {"warmup": 8, "shape": "cosine"}}
    trained = train({"name": "qsr", "alpha": 0.0175}, **settings)
    assert list_sync_steps(trained) == [4, 8, 12, 16, 20, 25, 30, 36, 43, 53, 70, 100]


LOCAL = {"name": "local_sgd", "every": 3}
DILOCO = {"name": "diloco", "every": 3}
STREAMING = {"name": "streaming_diloco", "every": 3}
SPARSE = {"name": "sparseloco", "k": 2}
QUANTIZED = {"name": "error_feedback", "codec": "minmax", "decay": 0.9}
#: A schedule, the simpler one that it equals, and the settings that only the latter needs.
REDUCTIONS = {
    "local_sgd": (LOCAL, {**DILOCO, "outer": AVERAGE}, {}),
    "post-local": ({**LOCAL, "warmup": 15}, "every_step", {}),
    "slowmo": ({"name": "slowmo", "every": 3, "momentum": 0}, LOCAL, {}),
    "heavy ball": ({"name": "slowmo", "every": 3}, {**DILOCO, "outer": {**AVERAGE, "momentum": 0.5}}, {}),
    "qsr": ({"name": "qsr", "every": 3, "alpha": 0}, LOCAL, {}),
    "one fragment": ({**STREAMING, "fragments": 1, "delay": 0, "alpha": 0}, DILOCO, {}),
    "never merged": ({**STREAMING, "alpha": 1, "fragments": 9}, {**LOCAL, "every": 16}, {}),
    "lookahead": ({"name": "lookahead", "alpha": 1}, "every_step", {}),
    "sparseloco": (
        {"name": "sparseloco", "every": 3, "compression": {"k": 2}},
        LOCAL,
        {"compression": {"replicas": SPARSE}},
    ),
    "muloco": (
        {"name": "muloco", "every": 3},
        {**DILOCO, "outer": {"lr": 0.8}},
        {"compression": {"replicas": QUANTIZED}},
    ),
}


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("case", REDUCTIONS)
def test_reduces_to_a_simpler_method(case):
    schedule, simpler, settings = REDUCTIONS[case]
    close(train(schedule, (2, 2)).params, train(simpler, (2, 2), **settings).params)


def test_lookahead_is_diloco_on_one_replica():
    diloco = {"name": "diloco", "every": 5, "outer": {"name": "sgd", "lr": 0.5}}
    close(train("lookahead", (1, 2)).params, train(diloco, (1, 2)).params)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "resets"), [({**LOCAL, "warmup": 4}, False), ({"name": "slowmo", "every": 3, "momentum": 0}, True)]
)
def test_post_local_sgd_and_slowmo_match_a_reference_loop(schedule, resets):
    """Post-local SGD, and SlowMo with a reset of the inner optimizer."""
    trained, warmup = train({**schedule, "inner_state": "reset"} if resets else schedule), schedule.get("warmup", 0)
    copies = [{name: x.clone().requires_grad_() for name, x in trained.task.initial().items()} for _ in range(2)]
    optimizers = [torch.optim.AdamW(copy.values(), 0.01, (0.9, 0.95), weight_decay=0) for copy in copies]
    for step in range(1, 16):
        for replica, (copy, optimizer) in enumerate(zip(copies, optimizers, strict=True)):
            optimizer.zero_grad()
            slots = (0, 1) if step <= warmup else (replica,)
            (sum(trained.task.loss(copy, trained.task.batch(slot, step)) for slot in slots) / len(slots)).backward()
            optimizer.step()
        mean = {name: (x + copies[1][name]).detach() / 2 for name, x in copies[0].items()}
        if step > warmup and (step - warmup) % 3 == 0:
            for copy, optimizer in zip(copies, optimizers, strict=True):
                for name, x in copy.items():
                    x.data.copy_(mean[name])
                if resets:
                    optimizer.state.clear()
    close(trained.params, mean)


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["strided", "sequential"])
@pytest.mark.parametrize("fragments", [2, 3, 5, 99])
def test_fragments_cover_each_parameter_once(fragments, pattern):
    chosen = scenario((2, 1), schedule={"name": "streaming_diloco", "fragments": fragments, "pattern": pattern})
    units = build_task(chosen).units
    names = sorted(param.name for unit in units for param in unit.params)
    split = chosen.schedule.split(units)
    assert all(split)
    assert len(split) == min(fragments, len(names))
    assert sorted(param.name for fragment in split for unit in fragment for param in unit.params) == names


def test_a_delay_beyond_the_period_is_rejected():
    with pytest.raises(InputError, match=r"schedule.*delay 4"):
        configure({**STREAMING, "delay": 4})


@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "key"), [("muloco", "optimizer.name"), ("qsr", "lr_schedule.shape")])
def test_settings_that_defeat_the_method_get_a_note(schedule, key):
    chosen = configure(schedule)
    assert any(key in note for note in review_settings(chosen, build_job(chosen, build_task(chosen))))
