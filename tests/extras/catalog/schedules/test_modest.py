"""MoDeST: its samples, FedAvg as the reference, the protocol's bytes and time, and churn."""

import pytest
import torch

import simdist
from simdist._src.extras.catalog.schedules.decentralized.modest_sampling import order_by_hash
from simdist._src.runs.builders import build_job, build_task
from simdist.errors import InputError
from tests.engines.events import trained
from tests.training.schedules.subgroup_runs import (
    MODEL_BYTES,
    TEACHER,
    PlainReplica,
    assert_close,
    average,
    build,
    count_bytes,
    run,
    scenario,
)
from tests.training.schedules.test_membership import events

#: The order of six replicas in rounds 1 to 4, from SampleManager of devos50/decentralized-learning 10f6d25.
ORDERS = [[1, 5, 4, 0, 3, 2], [4, 1, 2, 3, 0, 5], [4, 2, 1, 5, 3, 0], [2, 0, 4, 1, 5, 3]]
#: A participant crashes, another leaves, an aggregator crashes before it forwards the average, and a replica joins.
CHURN = events((2, 5, "crash"), (2, 1, "leave"), (4, 4, "crash"), (5, 1, "join"))


def configure(changes=(), replicas=6, **schedule):
    return scenario({"name": "modest", "every": 3, "sample_size": 3, **schedule}, replicas, **dict(changes))


def train_fedavg(chosen, quorums):
    """Return the result of FedAvg with the given clients in each round of three steps."""
    task = build_task(chosen)
    model = task.initial()
    for number, quorum in enumerate(quorums):
        clients = [PlainReplica(chosen, task, i, model) for i in quorum]
        for client in clients:
            for step in range(3 * number + 1, min(3 * number + 3, chosen.steps) + 1):
                client.train(step)
        model = average([client.params for client in clients])
    return model


@pytest.mark.external
def test_the_order_is_that_of_the_authors_code():
    assert [order_by_hash(range(6), 0, number) for number in range(1, 5)] == ORDERS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "changes", "used"),
    [({}, {}, 3), ({"aggregators": 2}, {"shards": 2, "steps": 8}, 3), ({"success_fraction": 0.7}, {}, 2)],
)
def test_without_churn_it_is_fedavg_with_the_same_samples(schedule, changes, used):
    chosen = configure(changes, **schedule)
    assert_close(trained(chosen).params, train_fedavg(chosen, [order[:used] for order in ORDERS[:3]]))


@pytest.mark.slow
def test_sampling_all_replicas_equals_the_fedavg_schedule():
    # The two schedules number their batches differently, so the gradients are exact here.
    changes = {"workload": {**TEACHER, "noise": 0, "heterogeneity": 0}}
    fedavg = scenario({"name": "fedavg", "every": 3}, 4, **changes)
    assert_close(trained(configure(changes, 3)).params, trained(fedavg).params)


@pytest.mark.slow
def test_churn_changes_the_samples_bytes_and_time(tmp_path):
    membership = {"events": CHURN, "timeout": "7s"}
    chosen = configure(aggregators=2, aggregation_timeout="100s", membership=membership)
    finished = run(chosen, tmp_path / "run")
    assert_close(finished.parameters, train_fedavg(chosen, [[1, 4], [2, 3, 0], [2, 1, 3]]))
    assert finished.steps.present_replicas.tolist() == [3, 2, 2, *[3] * 6]
    # The aggregators are 4 and 2, then 2 and 1, then 2 and 0. Only replica 2 forwards the first average.
    uploads, downloads = {3: 2 * 2 - 1, 6: 3 * 2 - 1, 9: 3 * 2 - 1}, {3: 2, 6: 2 * 2, 9: 2 * 2}
    unanswered = {3: 1, 6: 3 + 2 * 2, 9: 2}
    assert count_bytes(finished, "param_push") == {step: n * MODEL_BYTES for step, n in uploads.items()}
    assert count_bytes(finished, "param_pull") == {step: n * MODEL_BYTES for step, n in downloads.items()}
    models = {step: uploads[step] + downloads[step] for step in uploads}
    assert count_bytes(finished, "view") == {step: n * 6 * 16 for step, n in models.items()}
    assert count_bytes(finished, "ping") == {step: 12 * (2 * n + unanswered[step]) for step, n in models.items()}
    assert count_bytes(finished, "membership") == {3: 3 * 12, 6: 3 * 12}
    # The first round waits for a model and for replica 4. The second waits for 4 twice, and then for 5.
    seconds = finished.steps.simulated_seconds
    assert [seconds[2], seconds[5], seconds[8]] == pytest.approx([107, 107 + 3 * 7, 107 + 4 * 7], abs=0.5)


def test_a_lower_success_fraction_avoids_the_aggregation_timeout():
    assert trained(configure({"steps": 3}, success_fraction=0.7, membership=CHURN[:1])).seconds < 1


@pytest.mark.slow
@pytest.mark.parametrize(("inactivity", "pinged"), [(1, [True, False, False]), (2, [True, True, False])])
def test_a_crashed_replica_is_pinged_until_it_counts_as_inactive(inactivity, pinged):
    handovers = build(configure(inactivity=inactivity, membership=events((2, 4, "crash")))).plan.handovers
    assert [4 in roles.participant_probes[0].pinged for roles in handovers.values()] == pinged


@pytest.mark.slow
@pytest.mark.parametrize("collectives", ["ring", "gloo"])
def test_all_messages_are_received_under_random_churn(collectives):
    membership = {"rates": {"leave": 0.1, "crash": 0.03, "join": 0.3}}
    chosen = configure({"network": {"collectives": collectives}}, sample_size=4, aggregators=3, membership=membership)
    handovers = build(chosen).plan.handovers.values()
    assert any(roles.announcers for roles in handovers)
    assert_close(trained(chosen).params, train_fedavg(chosen, [roles.quorum for roles in handovers]))


@pytest.mark.slow
def test_training_continues_after_four_in_five_replicas_crash(tmp_path):
    crashes = events(*((2 + 3 * (i // 4), i, "crash") for i in range(16)))
    changes = {"steps": 18, "evaluation": {"every": 3}}
    chosen = configure(changes, 20, sample_size=4, success_fraction=0.5, membership=crashes)
    steps = run(chosen, tmp_path / "run").steps
    assert steps.present_replicas.iloc[-1] == 4
    assert steps.val_loss.dropna().is_monotonic_decreasing


@pytest.mark.slow
def test_drift_and_loss_cover_only_the_replicas_with_the_model(tmp_path):
    chosen = configure({"steps": 2, "evaluation": {"of": "both"}})
    task, last = build_task(chosen), run(chosen, tmp_path / "run").steps.iloc[-1]
    models = [train_fedavg(chosen, [[i]]) for i in ORDERS[0][:3]]
    flat = torch.stack([torch.cat([x.flatten() for x in model.values()]) for model in models])
    drift = (flat - flat.mean(0)).square().sum(1).mean().sqrt() / flat.mean(0).norm()
    losses = [task.loss(model, task.validation[0]).item() for model in (average(models), *models)]
    assert last.replica_drift == pytest.approx(drift.item())
    assert (last.val_loss, last.val_loss_each) == pytest.approx((losses[0], sum(losses[1:]) / 3))


@pytest.mark.slow
def test_resuming_with_other_events_is_rejected(tmp_path):
    (path := tmp_path / "events.csv").write_text("step,replica,event\n2,5,crash\n")
    chosen = configure(membership=str(path))
    stopped = simdist.run(chosen, tmp_path / "run", progress=False, on_step=lambda row: row["step"] == 3)
    path.write_text("step,replica,event\n2,4,crash\n")
    with pytest.raises(InputError, match=r"schedule\.membership"):
        simdist.resume(stopped, progress=False)


@pytest.mark.parametrize(
    ("schedule", "key"),
    [
        ({"sample_size": 7}, "schedule.sample_size: got 7"),
        ({"aggregators": 4}, "schedule.aggregators: got 4"),
        ({"membership": CHURN}, "schedule.membership: .* step 4"),
        ({"sample_size": 1, "membership": events((2, 1, "crash"))}, "schedule.membership: .* step 2"),
    ],
)
def test_impossible_settings_are_rejected_before_training(schedule, key):
    with pytest.raises(InputError, match=key):
        build(configure(**schedule))


@pytest.mark.slow
def test_an_omniscient_attack_sees_the_honest_participants(tmp_path):
    # Replicas 1, 4 and 5 train, and the first cancels the gradients of the other two.
    attack = {"name": "inner_product", "workers": 2, "scale": 2}
    chosen = configure({"attack": attack, "steps": 1}, every=1)
    assert_close(run(chosen, tmp_path / "run").parameters, build_task(chosen).initial())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["modest", "fedavg"])
@pytest.mark.parametrize("optimizer", ["dog", "sgd"])
def test_restarting_dog_in_each_round_gives_a_warning(name, optimizer):
    chosen = scenario({"name": name, "every": 3}, optimizer={"name": optimizer, "lr": 1.0})
    notes = build_job(chosen, build_task(chosen)).notes
    assert any(note.startswith("optimizer.name") for note in notes) == (optimizer == "dog")
