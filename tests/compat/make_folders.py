"""Write the finished folders in ``fixtures/RELEASE/folders`` with the code of a release.

    mkdir release && git archive COMMIT | tar -x -C release
    PYTHONPATH=release python tests/compat/make_folders.py COMMIT

The tests import ``COMMANDS`` to repeat them with the current code.
"""

import importlib
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

FIXTURES = Path(__file__).resolve().parent / "fixtures"
SCENARIO = {
    "name": "tiny",
    "steps": 2,
    "workload": {"name": "teacher", "matrices": 1, "noise": 0.1},
    "mesh": {"replicas": 1, "shards": 2},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 4},
    "wire": {"factors": "bf16"},
    "engine": {"name": "inline"},
}
STUDY = {
    "base": SCENARIO,
    "methods": {"Orth-Dion": {}, "Orth-Dion, code's memory": {"optimizer.error_feedback": "code"}},
    "tuning": {"methods": {"Orth-Dion": {"optimizer.lr": [0.01, 0.02]}}, "seeds": [100], "trials": 2},
    "seeds": [0],
}
INPUTS = {
    "tiny.yaml": SCENARIO,
    "tiny_study.yaml": STUDY,
    "events.yaml": {
        **SCENARIO,
        "mesh": {"replicas": 3, "shards": 1},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "schedule": {"name": "async_server"},
        "wire": {},
    },
    "model.yaml": {**SCENARIO, "workload": {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 8}},
}
COMMANDS = {
    "run": "run tiny.yaml --quiet --out=run",
    "events": "run events.yaml --quiet --out=events",
    "retiming": "retime run --over=network.bandwidth=10Mbit/s",
    "sweep": "sweep tiny.yaml --quiet --out=sweep --over=seed=0,1",
    "plan": "plan model.yaml --out=plan",
    "study": "study tiny_study.yaml --quiet --out=study",
    # bf16 statistics, so that numerics revision 3 affects these trials
    "tuning": "tune tiny.yaml --quiet --out=tuning --set=wire.statistics=bf16 --over=optimizer.lr=0.01,0.02 "
    "--seeds=100 --trials=2",
}
OMITTED = ("figures", "analysis", "report.html", "trace.json", "*.png", "*.svg", "*.pdf", *INPUTS)


def write_inputs(folder):
    for name, data in INPUTS.items():
        (folder / name).write_text(json.dumps(data))


def anonymize(file):
    environment = json.loads(file.read_text())
    environment["host"] |= {"name": "host", "platform": "Linux"}
    environment["git_revision"] = None
    for node in environment.get("nodes", []):
        node["name"] = "host"
    file.write_text(json.dumps(environment, indent=1) + "\n")


def main(release):
    first = release == "b096ffa"
    cli = importlib.import_module("simdist.cli" if first else "simdist.commands.cli")
    target = FIXTURES / release / "folders"
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        write_inputs(Path(scratch))
        for kind, command in COMMANDS.items():
            if first and kind in ("study", "tuning"):
                continue
            sys.argv = ["simdist", *command.split()]
            try:
                cli.main()
            except SystemExit as end:
                if end.code:
                    raise
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(scratch, target, ignore=shutil.ignore_patterns(*OMITTED))
    for file in target.rglob("environment.json"):
        anonymize(file)


if __name__ == "__main__":
    main(sys.argv[1])
