"""Write failures on stdout and stderr, such as a closed pipe or a full disk, never abort a run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

#: prints far more than a pipe holds, then leaves a file that says that the work was done
PROGRAM = """
import sys
from pathlib import Path
from simdist._src.base.machine.safe_stdio import install_safe_streams
install_safe_streams()
for number in range(20_000):
    print(number, "\\u2500" * 20)
    print(number, file=sys.stderr)
with open(sys.argv[1], "w") as file:
    assert file.fileno() > 2
    file.write("done")
"""


@pytest.mark.cover(4)
@pytest.mark.slow
@pytest.mark.parametrize(
    "redirected",
    ["| head -1", "2>&1 | head -1", "2>/dev/full", ">/dev/full 2>&1", ">&-", "2>&-", "<&- >&- 2>&-", "| true"],
)
def test_work_goes_on_when_nobody_reads(tmp_path: Path, redirected: str) -> None:
    command = f'"$0" -c "$1" "$2" {redirected}; exit ${{PIPESTATUS[0]}}'
    ended = subprocess.run(
        ["bash", "-c", command, sys.executable, PROGRAM, str(tmp_path / "work")], capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stderr[-500:]
    assert (tmp_path / "work").read_text() == "done"
    assert "Error" not in ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("redirected", "status"), [("> /dev/full", 3), ("| true", 0)])
def test_json_that_a_full_disk_cuts_off_is_no_success(redirected: str, status: int) -> None:
    command = f'"$0" -m simdist list codecs --json {redirected}; exit ${{PIPESTATUS[0]}}'
    ended = subprocess.run(["bash", "-c", command, sys.executable], capture_output=True, text=True)
    assert (ended.returncode, "truncated" in ended.stderr) == (status, status == 3), ended.stderr


@pytest.mark.slow
def test_whatever_can_be_written_is_written() -> None:
    ended = subprocess.run([sys.executable, "-c", PROGRAM, "/dev/null"], capture_output=True, encoding="utf-8")
    assert [len(text.splitlines()) for text in (ended.stdout, ended.stderr)] == [20_000, 20_000]


@pytest.mark.slow
def test_characters_that_the_encoding_lacks_are_written_as_codes() -> None:
    environment = {"PYTHONIOENCODING": "ascii", "PYTHONPATH": str(Path(__file__).parents[3])}
    ended = subprocess.run([sys.executable, "-c", PROGRAM, "/dev/null"], capture_output=True, env=environment)
    assert ended.returncode == 0
    assert ended.stdout.startswith(b"0 \\u2500")


@pytest.mark.cover(0)
@pytest.mark.slow
def test_a_sweep_whose_reader_has_gone_runs_all_its_points(tmp_path: Path) -> None:
    scenario = Path(__file__).parents[3] / "scenarios" / "quickstart.py"
    command = f'"$0" -m simdist sweep {scenario} --set steps=1 --over seed=1,2 --out "$1" | head -1'
    ended = subprocess.run(["bash", "-o", "pipefail", "-c", command, sys.executable, str(tmp_path / "out")])
    assert ended.returncode == 0
    assert len(list((tmp_path / "out").glob("*/summary.json"))) == 2
