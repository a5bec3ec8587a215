"""Files written by other programs are either read or rejected with status 2 and a suggested fix."""

from __future__ import annotations

import gzip
import json
import re
from pathlib import Path

import numpy as np
import pytest

from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.clock.timing.compute.stragglers import StragglerTrace
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.scenario.loading import load_scenario
from tests.runs.scenario.test_bad_input import Call, expect
from tests.runs.scenario.test_bad_input import call as call
from tests.runs.scenario.test_bad_input import scenario as scenario

#: what Windows' editors put before UTF-8, and what its "Unicode" is
MARKED = pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])


@pytest.mark.slow
@MARKED
def test_marks_and_line_ends_change_nothing_about_what_is_read(tmp_path: Path, scenario: str, encoding: str) -> None:
    def written(name: str, text: str) -> str:
        (tmp_path / name).write_bytes(text.replace("\n", "\r\n").encode(encoding))
        return str(tmp_path / name)

    slow = StragglerTrace(path=written("slow.csv", "step;worker;slowness\n1;0;2,5\n")).slowness(2)
    assert slow(1) == (2.5, 1.0)
    assert read_profile(written("profile.yaml", "forward: 5ms\n")).seconds == {("forward", None): 0.005}
    assert read_profile(written("profile.json", json.dumps({"forward": "5ms"}))).seconds == {("forward", None): 0.005}
    marked = load_scenario(written("marked.yaml", Path(scenario).read_text()))
    assert marked == load_scenario(scenario)


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("name", "text", "settings"),
    [
        ("plain.csv", "seconds,bandwidth\n0,20Mbit/s\n5,5Mbit/s\n", []),
        ("excel.csv", "\ufeffseconds,bandwidth\r\n0,20Mbit/s\r\n5,5Mbit/s\r\n", []),
        ("excel_de.csv", "seconds;bandwidth\r\n0;20Mbit/s\r\n5;5Mbit/s\r\n", []),
        ("mahimahi.txt", "".join(f"{i // 2}\n" for i in range(400)), []),
        ("cooked.txt", "".join(f"{i}.0\t{2.5 + i % 3}\n" for i in range(20)), ["unit=Mbit/s"]),
        ("ms.csv", "time_ms,bandwidth\n0,20Mbit/s\n5000,5Mbit/s\n", []),
        ("epoch.csv", "seconds,bandwidth\n1700000000,20Mbit/s\n1700000005,5Mbit/s\n", []),
        ("mbit.csv", "seconds,bandwidth\n0,20\n5,5\n", ["unit=Mbit/s"]),
    ],
)
def test_traces_are_read(call: Call, scenario: str, tmp_path: Path, name: str, text: str, settings: list[str]) -> None:
    (tmp_path / name).write_bytes(text.encode())
    given = [f"--set=network.trace.{setting}" for setting in (f"path={tmp_path / name}", *settings)]
    assert call("check", scenario, *given) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "text", "fragments"),
    [
        ("cooked.txt", "0.0\t2.5\n1.0\t3.5\n", ["without headings", "network.trace.unit"]),
        ("mbit.csv", "seconds,bandwidth\n0,20\n5,5\n", ["which mean bit/s", "network.trace.unit: Mbit/s"]),
    ],
)
def test_traces_whose_unit_nobody_said_are_refused(
    call: Call, scenario: str, tmp_path: Path, name: str, text: str, fragments: list[str]
) -> None:
    (tmp_path / name).write_text(text)
    expect(call("check", scenario, f"--set=network.trace.path={tmp_path / name}"), name, *fragments)


@pytest.mark.slow
def test_settings_of_traces_and_networks_are_checked(call: Call, scenario: str) -> None:
    for setting, fragments in (
        ("network.trace={path: x.csv, unit: MBPS}", ["network.trace.unit: got the unit 'MBPS'", "Mbit/s"]),
        ("network.trace={path: x.csv, time_unit: days}", ["network.trace.time_unit: got the unit 'days'"]),
        ("network.trace={path: x.csv, format: mahi}", ["network.trace.format: got 'mahi'", "'mahimahi'"]),
        ("network.trace={path: x.csv, bin: 0}", ["network.trace.bin: got 0"]),
        ("network={topology: file, path: x.json, propagation_speed: 0}", ["network.propagation_speed: got 0"]),
        (
            "network={topology: file, path: x.json, default_bandwidth: 1MB/s}",
            ["network.default_bandwidth: got '1MB/s'"],
        ),
        ("workload.format=uint15", ["workload.format: got the format 'uint15'", "Did you mean 'uint16'?"]),
    ):
        expect(call("check", scenario, f"--set={setting}"), *fragments)


FOX = "the quick brown fox jumps over the lazy dog. "
TOKENS = (np.arange(20_000) * 7919) % 50_257


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize(
    ("name", "data", "fragments", "format"),
    [
        ("train.bin", TOKENS.astype("<u2").tobytes(), ["NUL bytes", "workload.format: uint16", "nanoGPT"], "bytes"),
        ("utf16.txt", (FOX * 99).encode("utf-16"), ["UTF-16", "workload.format: utf-16"], "utf-16"),
        ("text.txt.gz", gzip.compress(FOX.encode() * 99), ["compressed by gzip", "workload.format: gzip"], "gzip"),
        ("noise", bytes(range(256)) * 9, ["NUL bytes", "workload.format: bytes"], "bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_files_that_are_no_text_are_refused_and_read_when_it_is_said_what_they_are(
    call: Call, scenario: str, tmp_path: Path, name: str, data: bytes, fragments: list[str], format: str
) -> None:
    (tmp_path / name).write_bytes(data)
    corpus = [f"--set=workload.corpus=file:{tmp_path / name}", "--set=workload.validation_batches=1"]
    expect(call("check", scenario, *corpus), name, "not text", *fragments)
    assert call("check", scenario, *corpus, f"--set=workload.format={format}") == (0, "")


@pytest.mark.slow
def test_tokens_of_gpt2_train_a_decoder_of_its_vocabulary(call: Call, scenario: str, tmp_path: Path) -> None:
    np.save(tmp_path / "train.npy", TOKENS.astype(np.uint16))
    decoder = "name: decoder, width: 8, depth: 1, heads: 1, hidden: 8, context: 8"
    given = [f"--set=workload={{{decoder}, corpus: 'file:{tmp_path / 'train.npy'}'}}", "--set=optimizer.rank=2"]
    assert call("check", scenario, *given, "--set=workload.vocabulary=50257") == (0, "")
    expect(
        call("check", scenario, *given, "--set=workload.vocabulary=256"),
        "50256",
        "vocabulary of 256",
        "workload.vocabulary=50304",
    )


@pytest.mark.slow
def test_check_says_what_a_folder_leaves_out(scenario: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "texts").mkdir()
    for i in range(9):
        (tmp_path / "texts" / f"{i}.txt").write_bytes(f"L'été où le café {i} était fermé. ".encode("latin-1") * 20)
    (tmp_path / "texts" / "9.txt").write_bytes("The tenth is in UTF-16. ".encode("utf-16"))
    given = [f"--set=workload.corpus=file:{tmp_path / 'texts'}", "--set=workload.validation_batches=1"]
    with pytest.raises(SystemExit):
        app(["check", scenario, *given], prog_name="simdist")
    assert re.search(r"9 files .*5,760 bytes; left out: .*UTF-16.* 1 \(9.txt\)", capsys.readouterr().out)
