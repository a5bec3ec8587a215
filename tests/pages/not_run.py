"""Documented commands that tests do not run, with reasons. The ``simdist`` commands are still validated."""

from __future__ import annotations

#: Maps a command prefix to the reason for skipping it.
NOT_RUN = {
    "make": "CI runs each by itself (.ci/run), or it takes an hour",
    "pre-commit install": "changes the clone's hooks",
    "python": "measures, draws for minutes, or needs root; tests/analysis has the parts",
    "sudo python": "needs root",
    "torchrun": "starts real ranks; tests/extras/real_jobs does that with the same settings",
    "git clone": "needs the internet",
    "pip install": "needs what a machine installs from; make install is the same",
    "tensorboard": "serves until it is ended",
    "ray": "needs a cluster that listens; tests/engines/ray submits to its own",
    "simdist demo": "tests/frontend/commands runs it at a smaller size",
    "simdist run scenarios/quickstart.py --engine ray --ray-address": "needs that cluster",
    "simdist run scenarios/four_shards.py --engine ray --ray-address": "needs that cluster",
    "simdist report runs/my-optimizer-study": "needs minutes of tuning first; tests/extras/studies has a smaller study",
    "simdist study study.yaml": "trains for minutes; tests/frontend/commands/test_planned_study.py has a shorter one",
    "simdist study scenario.py --figure-width": "needs a GPU; test_one_gpu.py has the smallest size",
    "simdist launch --shapes-only": "takes a minute; make bench runs this script",
    "simdist plan scenarios/compression_at_scale.py": "plans thousands of workers for minutes",
    "simdist retime runs/compression_at_scale/": "prices these plans",
}
#: Prefixes of commands that run even though they match ``NOT_RUN``.
BUT = ("python -m analysis.findings.studies large --quick", "python -m analysis.fidelity.measure_codecs topk my_codecs")


def reason(words: list[str]) -> str | None:
    """Return the reason for skipping a command, or None if it is run."""
    command = " ".join(words)
    is_example = command.startswith("python scenarios/") and "compression_at_scale" not in command
    if is_example or command.startswith(BUT):
        return None
    return next((why for start, why in NOT_RUN.items() if command.startswith(start)), None)
