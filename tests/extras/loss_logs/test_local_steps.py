"""Logs that count rounds, or the tokens of one replica, give the job's steps or an error that names the option."""

import json

import pytest

import simdist
from simdist._src.extras.loss_logs.curves import read_loss_curve
from simdist.errors import InputError
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture

#: Each step has 100 tokens in 10 samples, and a round has 30 steps.
CURVE = {30: 3.5, 60: 2.5}
PATTERN = {"pattern": r"(?P<step>\d+)\D+(?P<val_loss>\d\.\d)"}


@pytest.fixture
def read(tmp_path):
    def read(text, round_steps=30, **options):
        (tmp_path / "log.csv").write_text(text.replace("|", "\n"))
        return read_loss_curve(tmp_path / "log.csv", 100, samples_per_step=10, round_steps=round_steps, **options)

    return read


@pytest.mark.parametrize(
    ("text", "options", "scales"),
    [
        ("outer_step,val_loss|1,3.5|2,2.5|", {"step_column": "outer_step"}, {"step_scale": 30}),
        ("t,val_loss|1,3.5|2,2.5|", {"step_column": "t"}, {"step_scale": 30}),
        ("_step,val_loss|1,3.5|2,2.5|", {}, {"step_scale": 30}),
        ("step,tokens,val_loss|1,3000,3.5|2,6000,2.5|", {}, {"step_scale": 30}),
        ("outer step 1 val 3.5|outer step 2 val 2.5|", PATTERN, {"step_scale": 30}),
        ("After 1 Round: 3.5|After 2 Round: 2.5|", PATTERN, {"step_scale": 30}),
        ("step,tokens,val_loss|30,1500,3.5|60,3000,2.5|", {}, {"token_scale": 2}),
        ("step,samples,val_loss|30,150,3.5|60,300,2.5|", {}, {"token_scale": 2}),
        (
            "round,tokens,val_loss|1,1500,3.5|2,3000,2.5|",
            {"step_column": "round"},
            {"step_scale": 30, "token_scale": 2},
        ),
    ],
)
def test_the_errors_name_the_scales_that_give_the_steps(read, text, options, scales):
    for key, scale in scales.items():
        with pytest.raises(InputError, match=rf"--{key.replace('_', '-')} {scale}\b"):
            read(text, **options)
        options = options | {key: scale}
    assert read(text, **options).validation == CURVE


def test_only_the_tokens_of_a_replica_need_a_scale(read):
    text = "replica_id,tokens,val_loss|0,1500,3.5|0,3000,2.5|"
    with pytest.raises(InputError, match="--token-scale N"):
        read(text)
    assert read(text, token_scale=2).validation == CURVE
    assert [*read(text, token_scale=1).validation] == [*read(text, round_steps=1).validation] == [15, 30]
    with pytest.raises(InputError, match="divisor of the 10 samples"):
        read(text, token_scale=4)
    with pytest.raises(InputError, match="--step-scale without"):
        read(text, step_scale=30)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("step,outer_step,val_loss|7,0,3.5|", {}),
        ("round 1 step 7 val 3.5|", {"pattern": r"step (?P<step>\d+) val (?P<val_loss>\S+)"}),
        ("t,tokens,val_loss|7,700,3.5|", {"step_column": "t"}),
        ("t,val_loss|7,3.5|", {"step_column": "t", "round_steps": 7}),
        ("t,val_loss|7,3.5|", {"step_column": "t", "round_steps": None}),
        ("round,val_loss|7,3.5|", {"step_column": "round", "round_steps": 1}),
        ("round,val_loss|7,3.5|", {"step_column": "round", "step_scale": 1}),
    ],
)
def test_steps_that_are_not_ambiguous_are_read_as_they_are(read, text, options):
    assert read(text, **options).validation == {7: 3.5}


def test_rounds_that_count_from_zero_are_shifted_before_they_are_scaled(read):
    text = "round,tokens,loss|0,3000,3.5|1,6000,2.5|"
    assert read(text, step_column="round", step_scale=30).train == CURVE


def test_a_log_of_rounds_is_timed_as_its_steps_are(call, tmp_path):
    scenario = {"workload": "teacher", "optimizer": {"name": "sgd", "lr": 0.1}, "mesh": {"replicas": 2}}
    (tmp_path / "job.yaml").write_text(json.dumps(scenario | {"schedule": {"name": "diloco", "every": 3}}))
    (tmp_path / "steps.csv").write_text("step,val_loss\n3,3.5\n6,2.5\n")
    (tmp_path / "rounds.csv").write_text("round,val_loss\n1,3.5\n2,2.5\n")
    rounds = ["plan", tmp_path / "job.yaml", "--losses", tmp_path / "rounds.csv", "--step-column", "round"]
    assert "--step-scale 3 " in " ".join(call(*rounds)[2].split())
    assert call(*rounds, "--step-scale", "3", "--out", tmp_path / "rounds")[0] == 0
    assert call(*rounds[:3], tmp_path / "steps.csv", "--out", tmp_path / "steps")[0] == 0
    assert simdist.load(tmp_path / "rounds").steps.equals(simdist.load(tmp_path / "steps").steps)
