"""``simdist --completion``: check the completions offered by each installed shell."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.runs.resumed_runs import Call, call

__all__ = ["call"]  # a fixture

#: what each shell runs after the script: it prints the words that it offers for the line $LINE
ASKED = {
    "bash": 'compopt() { :; }; COMP_LINE=$LINE COMP_POINT=${#LINE}; _simdist; printf "%s\\n" "${COMPREPLY[@]}"',
    "fish": 'complete -C "$LINE"',
}
#: a line, and what its last word becomes; bash replaces what follows the last "=" only
LINES = {
    "simdist ret": ["retime"],
    "simdist run --en": ["--engine"],
    "simdist run --engine st": ["stacked"],
    "simdist run x.py --set network.latency": ["network.latency="],
    "simdist sweep x.py --over optimizer.name=ada_orth": ["optimizer.name=ada_orth_dion"],
    "simdist sweep x.py --over wire.grads=bf": ["wire.grads=bf16"],
    "simdist list star": ["star"],
    "simdist init hs": ["hsdp"],
    "simdist plan gpt2-1.": ["gpt2-1.5b"],
}


@pytest.mark.parametrize("shell", ASKED)
def test_a_shell_completes_commands_options_keys_and_names(call: Call, tmp_path: Path, shell: str) -> None:
    program = shutil.which(shell)
    if program is None:
        pytest.skip(f"{shell} is not installed")
    status, script, _ = call("--completion", shell)
    assert status == 0
    for line, words in LINES.items():
        done = subprocess.run(
            [program, "-c", f"{script}\n{ASKED[shell]}"],
            env={"LINE": line, "HOME": str(tmp_path), "PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            check=True,
        )
        offered = [word.strip() for word in done.stdout.splitlines()]
        assert offered == (words if shell == "fish" else [word.partition("=")[2] or word for word in words]), line


def test_another_shell_is_refused(call: Call) -> None:
    status, _, message = call("--completion", "csh")
    assert status == 2
    assert "expected bash, zsh or fish" in message
