"""Secrets in a script's arguments reach the script, but no message or stored file."""

import json
import shlex
import sys

import pytest
from typer.testing import CliRunner

import simdist
from simdist.commands.cli import app
from simdist.errors import InputError, ProgramError
from simdist.files.yaml_io import parse_yaml
from simdist.storage.schemas import hash_scenario
from simdist.tracking.tracker import build_run_metadata
from simdist.url_redaction import MASK, redact, redact_arguments

SECRET = "hunter2"
SCRIPT = """
import sys
import torch
import torch.distributed as dist

if sys.argv[2] != "hunter" + "2":
    sys.exit(f"cannot log in with {sys.argv[2]}")
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(3):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""


@pytest.mark.parametrize(
    "command",
    [
        "--lr 1 --hf_token @ --steps 2",
        "--api-key=@",
        "-password @",
        "--hub.token @",
        "--hfToken @",
        "--db_pass @",
        "+wandb.key=@ HF_TOKEN=@",
        "--set auth=@",
        "--model_args=pretrained=gpt2,token=@,dtype=half",
        """--config '{"token": "@", "lr": 1}'""",
        "--set 'launch.args=[--hf_token, @]'",
        """--set 'launch.args=["--hf_token","@"]'""",
        "--set launch.args.1=@",
        "-c 'train --secret @ --lr 1'",
        "--data https://host/a.txt?token=@&v=2",
    ],
)
def test_a_secret_is_masked_in_every_spelling(command):
    masked = shlex.split(command.replace("@", MASK))
    assert redact_arguments(shlex.split(command.replace("@", SECRET))) == masked == redact_arguments(masked)


@pytest.mark.parametrize("words", [["--password", "a, b"], ["--password=a, b"], ["--token", "-abc"]])
def test_the_whole_value_is_masked(words):
    assert "=".join(redact_arguments(words)) == f"{words[0].partition('=')[0]}={MASK}"


@pytest.mark.parametrize(
    "command",
    [
        "--max_tokens 8 --tokenizer gpt2 --token-column 3",
        "--eos_token </s> --experts-per-token=2 data.text_key=body",
        "--use_auth_token --lr 1 --hf_token -v --use_token True",
        "token 3",
    ],
)
def test_other_arguments_are_kept(command):
    assert redact_arguments(command.split()) == command.split()
    assert redact(command) == command


def test_a_message_masks_an_option():
    assert str(InputError(f"got {['--hf_token', SECRET]}")) == "got ['--hf_token', '***']"


def list_leaks(folder):
    return [file.name for file in folder.rglob("*") if file.is_file() and SECRET.encode() in file.read_bytes()]


@pytest.fixture
def launched(tmp_path, monkeypatch, warm_host):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["driver.py", SECRET])
    (tmp_path / "train.py").write_text(SCRIPT)
    return simdist.launch("train.py", ["--hf_token", SECRET, "***.txt"], workers=2, out=tmp_path / "run").folder


def test_a_launch_saves_no_secret_and_its_repetition_asks_for_it(launched, tmp_path):
    assert list_leaks(launched) == []
    with pytest.raises(InputError, match=r"""in full: --set 'launch.args.1="VALUE"'$"""):
        simdist.run(launched, out=tmp_path / "again")
    result = CliRunner().invoke(app, ["run", "run", "--set", f'launch.args.1="{SECRET}"', "--out", "again"])
    assert result.exit_code == 0, result.output
    assert list_leaks(tmp_path / "again") == []
    with pytest.raises(ProgramError, match=r"cannot log in with \*\*\*"):
        simdist.launch("train.py", ["--hf_token", "expired"], workers=2, out=tmp_path / "failed")


def test_a_secret_that_an_earlier_release_saved_is_not_shown(launched, tmp_path):
    scenario = (launched / "scenario.yaml").read_text().replace(f"'{MASK}'", SECRET)
    (launched / "scenario.yaml").write_text(scenario)
    environment = json.loads((launched / "environment.json").read_text())
    environment["command"] = ["simdist", "launch", "train.py", "--hf_token", SECRET]
    environment["scenario_sha256"] = hash_scenario(parse_yaml(scenario, ""))
    (launched / "environment.json").write_text(json.dumps(environment))
    assert sorted(list_leaks(launched)) == ["environment.json", "scenario.yaml"]

    for command in ("report run --out report", "check run", "check run --json", "compare run run"):
        result = CliRunner().invoke(app, command.split())
        assert result.exit_code == 0, result.output
        assert SECRET not in result.output
    assert (tmp_path / "report" / "report.html").exists()
    assert list_leaks(tmp_path / "report") == []
    assert SECRET not in repr(build_run_metadata(launched, parse_yaml(scenario, "")))
