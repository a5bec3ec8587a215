"""The code hash covers the user code that a run depends on, and nothing else in those files."""

from __future__ import annotations

from pathlib import Path

import pytest

import simdist
from simdist._src.runs import code_hash as own
from simdist._src.runs.sweep.runner import is_point_finished
from simdist.errors import InputError
from tests.frontend.api.small import scenario

FILE = '''
"""My study."""
from simdist._src.worker.codecs import SignCodec as Sign
from helping import factor

LEVELS = 3

class Mine(Sign):
    """Mine."""
    levels: int = LEVELS
    def decode(self, payload, length, dtype, noise):
        return scaled(payload, length)

def scaled(payload, length):
    return factor(length)

def study():
    return Mine()
'''
HELP = "def factor(x):\n    return 2 * x\n\ndef other(x):\n    return x\n"


def code(folder: Path, text: str, helping: str = HELP) -> dict[str, str]:
    """Return what a new process would see."""
    folder.mkdir()
    (folder / "mine.py").write_text(text)
    (folder / "helping.py").write_text(helping)
    return own.hash_user_code({"wire": {"grads": f"{folder / 'mine.py'}:Mine(levels=2)"}, "steps": 3})


@pytest.mark.parametrize(
    ("old", "new", "other"),
    [
        ("levels: int = LEVELS", "levels: int = 5", True),
        ("LEVELS = 3", "LEVELS = 4", True),
        ("return factor(length)", "return -factor(length)", True),
        ("return 2 * x", "return 3 * x", True),
        ("def study():", "def study(seeds=3):", False),
        ('"""Mine."""', '"""My own."""  # with a comment', False),
        ("    return x\n", "    return -x\n", False),
    ],
)
def test_what_a_class_uses_counts_and_nothing_else(tmp_path: Path, old: str, new: str, other: bool) -> None:
    before = code(tmp_path / "before", FILE)
    assert list(before) == ["mine.py:Mine"]
    assert old in FILE + HELP
    assert (code(tmp_path / "after", FILE.replace(old, new), HELP.replace(old, new)) != before) == other


@pytest.mark.slow
def test_results_of_other_code_are_never_taken_for_those_of_the_new(tmp_path: Path) -> None:
    file = tmp_path / "halving.py"
    file.write_text(
        "from simdist.codecs import Codec\n\nclass Half(Codec):\n    name = 'half'\n"
        "    def encode(self, x, noise):\n        return (x / 2,)\n"
        "    def decode(self, payload, length, dtype, noise):\n        return payload[0] * 2\n"
    )
    chosen = scenario(steps=1, wire={"grads": f"{file}:Half"})
    simdist.run(chosen, tmp_path / "run", progress=False)
    assert is_point_finished(tmp_path / "run", chosen.to_dict())
    file.write_text(file.read_text().replace("* 2", "* 3"))
    assert is_point_finished(tmp_path / "run", chosen.to_dict()), "this process has imported the old code, and runs it"
    own._read_source.cache_clear()  # as a new process begins
    with pytest.raises(InputError, match=r"halving\.py:Half has changed"):
        is_point_finished(tmp_path / "run", chosen.to_dict())
