"""``scenarios/one_file.py`` is an independent reference for the package's bytes, communication times and losses."""

import sys

import pytest
import ray

import simdist
from scenarios import one_file

STEPS = 5
BANDWIDTH = 7e7
LATENCY = 3e-4


@pytest.fixture
def script(cluster):
    ray.cloudpickle.register_pickle_by_value(one_file)  # as if it were __main__, which actors do not import
    yield one_file
    ray.cloudpickle.unregister_pickle_by_value(one_file)


def run_package(replicas, shards, rank, folder):
    auxiliary = {"name": "adamw", "lr": one_file.ADAMW_LR}
    optimizer = {"lr": one_file.MATRIX_LR, "rank": rank, "form": "momentum", "beta": one_file.FEEDBACK}
    scenario = simdist.Scenario(
        steps=STEPS,
        seed=one_file.SEED,
        workload=one_file.MODEL,
        mesh={"replicas": replicas, "shards": shards, "reshard_after_forward": False},
        optimizer={"name": "orth_dion", "auxiliary": auxiliary, **optimizer},
        network={"topology": "star", "collectives": "ring", "bandwidth": BANDWIDTH, "latency": LATENCY},
        overlap={"policy": "none"},
        compute={"device": "cpu-core"},
        engine={"name": "inline"},
    )
    return simdist.run(scenario, folder, progress=False).steps


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(("replicas", "shards", "rank"), [(2, 2, 8), (1, 4, 3), (4, 1, 31)])
def test_the_file_has_the_bytes_times_and_losses_of_the_package(script, tmp_path, replicas, shards, rank):
    records = script.train(replicas, shards, rank, STEPS)
    steps = run_package(replicas, shards, rank, tmp_path / "run")
    assert replicas * shards * sum(map(script.count_bytes, records)) == steps.sent_bytes_total.iloc[-1]
    seconds = [script.time_communication(record, BANDWIDTH, LATENCY) for record in records]
    assert seconds == pytest.approx(steps.exposed_comm_seconds.tolist(), rel=1e-9)
    assert [record.loss for record in records] == pytest.approx(steps.train_loss.tolist(), rel=1e-5)


def test_the_command_times_one_run_on_three_links(monkeypatch, tmp_path, capsys):
    record = one_file.StepRecord(2.0, one_file.FLOPS_PER_SECOND, [one_file.Transfer(2, 1e6)])
    monkeypatch.setattr(one_file, "train", lambda *options: [record] * sum(options))
    monkeypatch.setattr(sys, "argv", ["one_file.py", "--mbit=16", "--latency-ms=250", "--rank=6"])
    monkeypatch.chdir(tmp_path)
    one_file.main()
    seconds = [line.split()[0] for line in capsys.readouterr().out.splitlines() if "Mbit/s" in line]
    assert seconds == ["120.00", "30.00", "21.00"]
    assert one_file.FIGURE.is_file()


@pytest.mark.parametrize("option", ["--rank=0", "--rank=32", "--shards=3", "--replicas=0", "--mbit=0"])
def test_options_that_the_file_cannot_run_are_rejected(monkeypatch, option):
    monkeypatch.setattr(sys, "argv", ["one_file.py", option])
    with pytest.raises(SystemExit) as caught:
        one_file.parse_options()
    assert caught.value.code == 2
