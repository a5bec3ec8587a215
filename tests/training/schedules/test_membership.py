"""Replicas that leave, crash and join."""

import pytest
import torch

import simdist
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.overrides import override
from simdist._src.training.schedules.local.membership import Membership
from simdist.errors import InputError
from tests.engines.events import trained
from tests.runs.resumed_runs import cut, same_run
from tests.training.schedules.subgroup_runs import (
    MODEL_BYTES,
    PlainReplica,
    assert_close,
    average,
    build,
    count_bytes,
    run,
    scenario,
)
from tests.training.schedules.test_async_buffers import scenario as batch_norm_scenario


def events(*rows):
    return [dict(zip(("step", "replica", "event"), row, strict=True)) for row in rows]


EVENTS = events((2, 0, "crash"), (2, 3, "join"), (4, 1, "leave"), (5, 0, "join"))
#: The replicas that train in steps 1 to 8 under EVENTS, with rounds of three steps.
PRESENT = [[0, 1, 2], [1, 2], [1, 2], [1, 2, 3], [1, 2, 3], [1, 2, 3], [0, 2, 3], [0, 2, 3]]
DILOCO = {"name": "diloco", "every": 3, "membership": EVENTS}


def train_by_hand(chosen):
    task = build_task(chosen)
    anchor, replicas, losses = task.initial(), {}, []
    outer = torch.optim.SGD(anchor.values(), lr=0.7, momentum=0.9, nesterov=True)
    for step, present in enumerate(PRESENT, 1):
        replicas = {r: replicas.get(r) or PlainReplica(chosen, task, r, anchor) for r in present}
        losses.append(sum(replica.train(step) for replica in replicas.values()) / len(present))
        mean = average([replica.params for replica in replicas.values()])
        if step % 3 == 0:
            for name, x in anchor.items():
                x.grad = x - mean[name]
            outer.step()
            for replica in replicas.values():
                replica.load(anchor)
    return mean, losses, torch.stack([task.loss(mean, batch) for batch in task.validation]).mean().item()


@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_diloco_matches_a_plain_loop_and_pays_for_each_join(shards, tmp_path):
    chosen = scenario(DILOCO, shards=shards, steps=8)
    finished = run(chosen, tmp_path / "run")
    params, losses, val_loss = train_by_hand(chosen)
    assert_close(finished.parameters, params)
    assert finished.steps.train_loss.tolist() == pytest.approx(losses, abs=1e-11)
    assert finished.steps.val_loss.iloc[-1] == pytest.approx(val_loss, abs=1e-11)
    assert finished.steps.present_replicas.tolist() == list(map(len, PRESENT))
    assert count_bytes(finished, "outer_sync") == {3: 2 * 1 * MODEL_BYTES, 6: 2 * 2 * MODEL_BYTES}
    assert count_bytes(finished, "rejoin") == {3: 2 * MODEL_BYTES, 6: 2 * MODEL_BYTES}
    # Only the synchronization after the crash waits for the timeout.
    assert finished.steps.simulated_seconds.diff().fillna(0).round().tolist() == [0, 0, 5, 0, 0, 0, 0, 0]


@pytest.mark.parametrize(
    ("schedule", "copies"), [({"name": "local_sgd"}, 1), ({"name": "slowmo"}, 2), ({"name": "des_loc"}, 2)]
)
@pytest.mark.slow
def test_a_joiner_downloads_the_state_that_replicas_have_in_common(schedule, copies, tmp_path):
    finished = run(scenario(DILOCO | schedule, steps=5), tmp_path / "run")
    assert count_bytes(finished, "rejoin") == {3: copies * MODEL_BYTES}


@pytest.mark.slow
def test_events_that_cancel_out_change_nothing(tmp_path):
    plain = scenario({"name": "diloco", "every": 3}, 2, steps=4)
    elastic = scenario(DILOCO | {"membership": events((1, 0, "leave"), (3, 0, "join"), (99, 1, "crash"))}, 2, steps=4)
    assert (plain.schedule.uniform, elastic.schedule.uniform) == (True, False)
    torch.testing.assert_close(trained(elastic).params, dict(run(plain, tmp_path / "run").parameters), rtol=0, atol=0)


VARIANTS = {
    "torch outer": {"schedule": DILOCO | {"outer": {"name": "torch.optim:Adam", "lr": 0.01}}},
    "two-shot": {"compression": {"replicas": {"name": "error_feedback", "codec": "int8"}}},
    "top-k": {"compression": {"replicas": "error_feedback"}},
    "ef21": {"compression": {"replicas": "ef21"}},
    "powersgd": {"compression": {"replicas": {"name": "powersgd", "start": 1}}},
    "median": {"compression": {"replicas": "median"}},
    "sparseloco": {"schedule": DILOCO | {"name": "sparseloco"}},
    "codecs": {"wire": {"grads": "int8", "params": "bf16"}},
}


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.slow
@pytest.mark.cover(3)
def test_joiners_and_survivors_end_a_round_with_the_same_model(variant):
    settings = {"schedule": DILOCO, "evaluation": {"of": "both", "every": 0}} | VARIANTS[variant]
    losses = [report for report in trained(scenario(**settings)).reports if report["val_loss"] is not None]
    assert len(losses) == 3
    assert [report["val_loss_each"] for report in losses] == pytest.approx([losses[0]["val_loss"]] * 3, rel=1e-14)


@pytest.mark.slow
def test_the_last_replica_does_not_compress():
    schedule = DILOCO | {"membership": events((2, 1, "crash"))}
    runs = (trained(scenario(schedule, 2, steps=4, compression={"replicas": x})) for x in (None, "error_feedback"))
    assert_close(*(found.params for found in runs))


@pytest.mark.slow
def test_absent_replicas_are_left_out_of_the_batch_norm_statistics():
    schedule = {"name": "local_sgd", "every": 2}
    drawn = {"workload.sampling": "replacement"}  # the first replica's batches then do not depend on the others
    alone = trained(override(batch_norm_scenario(schedule | {"membership": []}, 5, mesh={"replicas": 1}), drawn))
    crashed = schedule | {"membership": events((2, 1, "crash"), (1, 2, "crash"))}
    torch.testing.assert_close(
        trained(override(batch_norm_scenario(crashed, 5), drawn)).params, alone.params, rtol=0, atol=0
    )


@pytest.mark.slow
def test_a_trace_resumes_exactly_unless_its_events_changed(tmp_path):
    trace = tmp_path / "trace.csv"
    trace.write_text("Replica;Step;Event\n0;2.0;Crash\n3;2;join\n0;5;join\n1;4;leave\n2;1,000;crash\n")
    chosen = scenario(DILOCO | {"membership": str(trace)}, checkpoint={"every": 2, "keep": 9})
    assert build(chosen).attendance == build(scenario(DILOCO)).attendance
    run(chosen, whole := tmp_path / "whole")
    for step in (2, 4, 6):
        simdist.resume(folder := cut(whole, f"cut{step}", step), progress=False)
        same_run(whole, folder)
    trace.write_text("step,replica,event\n2,1,crash\n")
    with pytest.raises(InputError, match=r"membership\.path"):
        simdist.resume(cut(whole, "changed", 4), progress=False)


def read_attendance(folder, row):
    (path := folder / "events.csv").write_text(f"step;replica;event\n{row}\n")
    return Membership(path=str(path)).list_attendance(2, 1001, 0, lambda step: True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "step"),
    [("6E+00", 6), ("6,00E+00", 6), ("1.200E+01", 12), ("1.000", 1000), ("1,000.00", 1000), ("1 000", 1000)],
)
def test_steps_in_a_file_may_have_spreadsheet_formats(cell, step, tmp_path):
    assert [now.present for now in read_attendance(tmp_path, f"{cell};1E+00;crash")].index((0,)) == step - 1


@pytest.mark.parametrize(
    ("row", "column"),
    [
        *((f"{step};1;crash", "step") for step in ("0", "0.500", "6.5E+00", "1e999", "x")),
        ("1;-1;crash", "replica"),
        ("1;1;quit", "event"),
    ],
)
def test_invalid_cells_are_rejected_with_their_line(row, column, tmp_path):
    with pytest.raises(InputError, match=f"line 2: {column}: got"):
        read_attendance(tmp_path, row)


@pytest.mark.slow
def test_random_events_follow_their_rates_and_leave_somebody():
    def count_present(rates, seed):
        attendance = Membership(rates=rates).list_attendance(8, 2000, seed, lambda step: True)
        return [len(now.present) for now in attendance]

    churn = {"leave": 0.05, "join": 0.15}
    assert sum(count_present(churn, 0)) / 2000 == pytest.approx(8 * 0.15 / 0.2, rel=0.05)
    assert count_present(churn, 0) == count_present(churn | {"seed": 0}, 1) != count_present(churn, 1)
    assert set(count_present({"crash": 1}, 0)) == {1}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"membership": events((2, 2, "crash"))}, "membership.*replica 2"),
        ({"membership": events((2, 0, "leave"), (5, 1, "crash"))}, "membership.*step 5"),
        ({"membership": events((1, 0, "crash"), (1, 0, "join"), (2, 1, "crash"))}, "membership.*step 2"),
        ({"membership": events((2, 0, "leave"), (7, 0, "crash"))}, "membership.*replica 0 in step 7"),
        ({"membership": events((2, 0, "join"), (7, 0, "join"))}, "membership.*replica 0 in step 7"),
        ({"membership": "missing.csv"}, r"membership\.path.*missing\.csv"),
        ({"membership": {"events": EVENTS, "rates": {}}}, "membership.*rates"),
        ({"membership": [], "outer": {"name": "muon", "lr": 0.1}}, "outer.*muon"),
        *(
            ({"membership": [], "name": name}, f"membership.*{name}")
            for name in ("streaming_diloco", "sparta", "dipaco")
        ),
    ],
)
def test_impossible_events_are_rejected_before_training(changes, message):
    with pytest.raises(InputError, match=message):
        build(scenario(DILOCO | changes, 2))
