"""Extreme numbers, strings and files are either accepted or rejected promptly with status 2."""

from __future__ import annotations

import gzip
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.loading import load_scenario, override, parse_set
from simdist._src.runs.scenario.size_limits import check_size
from simdist.errors import InputError
from tests.runs.scenario.test_bad_input import Call, expect
from tests.runs.scenario.test_bad_input import call as call
from tests.runs.scenario.test_bad_input import scenario as scenario

#: values as they are typed after --set
HOSTILE = (
    *("0", "-1", "1000000000", "9223372036854775807", "18446744073709551616", "1" + "0" * 300, "1" + "0" * 5000),
    *("1e9", "1e300", "1e-320", "1e999", ".nan", "-.inf", "true", "null", "''", '"\\0"', "/dev/zero", "x:y"),
    *("[]", "{}", "[[1]]", "{a: 1}", "[" * 60, "&a [*a]", "'" + "9" * 5000 + "'"),
)


def keys_of(settings: BaseModel, before: str = "") -> Iterator[str]:
    for name in type(settings).model_fields:
        yield before + name
        if isinstance(value := getattr(settings, name), BaseModel):
            yield from keys_of(value, f"{before}{name}.")


@pytest.fixture
def keys(scenario: str) -> list[str]:
    return list(keys_of(load_scenario(scenario)))


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("value", HOSTILE, ids=lambda value: f"{value[:12]}-{len(value)}")
@pytest.mark.filterwarnings("ignore:network.host_.* has no effect:UserWarning")
def test_every_key_takes_a_value_or_refuses_it(scenario: str, keys: list[str], value: str) -> None:
    """Nothing is built here: the next test runs what was taken."""
    assert len(keys) > 80
    plain = load_scenario(scenario)
    for key in keys:
        with suppress(InputError):
            check_size(override(plain, parse_set([f"{key}={value}"])))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # valid settings without an effect only warn
@settings(max_examples=300, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_check_answers_whatever_is_typed(call: Call, scenario: str, keys: list[str], data: st.DataObject) -> None:
    numbers = st.one_of(st.integers(), st.floats(), st.integers(0, 400).map(lambda digits: 10**digits)).map(str)
    values = st.one_of(st.sampled_from(HOSTILE), numbers, st.text(max_size=20))
    # a thousand threads that torch makes for one example would stay for all others
    known = [key for key in keys if key != "engine.threads"]
    typed = data.draw(st.lists(st.tuples(st.sampled_from(known), values), min_size=1, max_size=2))
    status, message = call("check", scenario, *(f"--set={key}={value}" for key, value in typed))
    assert status in (0, 2), message
    assert "internal error" not in message


@pytest.mark.parametrize("key", ["compute.profile", "network.trace.path"])
def test_overlong_file_name_is_an_input_error(call: Call, scenario: str, key: str) -> None:
    expect(call("check", scenario, f"--set={key}={'x' * 300}"), "xxx")


LAUGHS = "a: &a [x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 9)}]\n" for before, name in zip("abcdefgh", "bcdefghi", strict=True)
)
UNFOLDING = {
    "aliases of aliases": (LAUGHS, "more than 100,000 values"),
    "an alias inside of itself": ("a: &a [*a]", "refers to itself"),
    "lists in lists": ("[" * 100_000, "more than 50 levels"),
    "sections in sections": ("".join(f"{' ' * i}a:\n" for i in range(500)), "more than 50 levels"),
    "levels by aliases": (
        "a0: &a0 [x]\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}]\n" for i in range(100)),
        "more than 50 levels",
    ),
    "digits": (f"steps: {'9' * 5000}", "a number of 5,000 digits"),
}


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize(("text", "message"), UNFOLDING.values(), ids=list(UNFOLDING))
def test_yaml_unfolds_within_bounds(call: Call, scenario: str, tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "hostile.yaml"
    file.write_text(text)
    expect(call("check", str(file)), "hostile.yaml, line", message)
    expect(call("check", scenario, f"--set=compute.profile={file}"), message)
    expect(call("check", scenario, "--set=network.topology=file", f"--set=network.path={file}"), message)
    if "\n" not in text:
        expect(call("check", scenario, f"--set=optimizer={{{text}}}"), message)


def test_what_is_shared_moderately_is_fine() -> None:
    assert parse_yaml("fast: &fast 1Gbit/s\nlinks: [*fast, *fast]", "a test")["links"] == ["1Gbit/s"] * 2


@pytest.mark.parametrize(
    ("text", "message"),
    [("[" * 100_000, "more than 50 levels"), ("[" * 60 + "]" * 60, "more than 50"), ("9" * 5000, "5,000 digits")],
    ids=["never closed", "closed", "digits"],
)
def test_json_unfolds_within_bounds(call: Call, scenario: str, tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "net.json").write_text(text)
    path = f"--set=network.path={tmp_path / 'net.json'}"
    expect(call("check", scenario, "--set=network.topology=file", path), "net.json", message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "fragments"),
    [
        (["mesh.shards=1e9"], ["mesh", "1,000,000,000 workers", "at most 65,536"]),
        (["mesh.replicas=1000000"], ["4,000,000 workers"]),
        (["workload.depth=10000000"], ["workload", "parameter tensors"]),
        (["workload.width=1000000000"], ["of memory", "this machine", "simdist plan"]),
        (["workload.hidden=1000000000"], ["of memory"]),
        (["workload.batch=1000000000", "workload.repeat=true"], ["of memory"]),
        (["mesh.replicas=10000", "workload.width=1024"], ["of memory", "10000 replicas"]),
        (["steps=1000000000000"], ["steps 1,000,000,000,000", "of memory"]),
        (["accumulate=1000000000"], ["accumulate", "micro-batches"]),
        (["network.host_count=1000000000"], ["network.host_count", "hosts"]),
        (["network.placement=[0, 1, 2, 1000000000]"], ["network.placement", "1,000,000,001 hosts"]),
        (["network.topology=full-mesh", "network.host_count=50000"], ["links between nodes"]),
        (["network.topology=random-geometric", "network.host_count=50000"], ["links between nodes"]),
        (["network.topology=fat-tree", "network.ports=1000000000"], ["network.ports", "links between nodes"]),
        (["network.topology=dragonfly", "network.routers=1000000000"], ["network.routers", "links between nodes"]),
        (["workload={name: teacher, matrices: 1000000000}"], ["parameter tensors"]),
        (["workload={name: teacher, rows: 1000000000}"], ["of memory"]),
        (["workload={name: digits, hidden: 1000000000}"], ["of memory"]),
        (["network.latency=1e300"], ["network.latency: got 1e+300", "from 0 to 1e+15 seconds"]),
        (["network.bandwidth=1e-320"], ["network.bandwidth", "expected a rate from"]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) and "=" in value[0] else "",
)
def test_absurd_sizes_are_refused_before_anything_is_built(
    call: Call, scenario: str, changes: list[str], fragments: list[str]
) -> None:
    expect(call("check", scenario, *(f"--set={change}" for change in changes)), *fragments)


@pytest.mark.parametrize(
    ("arguments", "fragment"),
    [
        (["plan", "gpt2-124m", "--set=steps=1000000000"], "1,000,000,000 steps to plan"),
        (["plan", "gpt2-124m", "--set=mesh.shards=1000000"], "1,000,000 workers"),
        (["plan", "llama3-320m", "--set=workload.context=9223372036854775807"], "overflows 64 bits"),
        (["plan", "llama3-8b", "--set=workload.depth=1000000000"], "parameter tensors"),
        (["plan", "gpt2-124m", "--set=accumulate=1000000000"], "micro-batches"),
        (
            ["plan", "gpt2-124m", *(f"--over={key}={','.join(map(str, range(1, 300)))}" for key in ("seed", "steps"))],
            "",
        ),
        (["sweep", "FILE", *(f"--over={key}={','.join(map(str, range(1, 300)))}" for key in ("seed", "steps"))], ""),
    ],
    ids=lambda value: " ".join(value)[:50] if isinstance(value, list) else "",
)
def test_absurd_plans_and_sweeps_are_refused(call: Call, scenario: str, arguments: list[str], fragment: str) -> None:
    answer = call(*(scenario if one == "FILE" else one for one in arguments))
    expect(answer, fragment or "89,401 combinations")


READERS = (
    "workload.corpus=file:{}",
    "compute.profile={}",
    "network.trace.path={}",
    "compute.stragglers={{name: trace, path: {}}}",
    "network={{topology: file, path: {}}}",
    "optimizer.name={}:Name",
)


@pytest.mark.slow(quick=2)
@pytest.mark.parametrize("reader", READERS)
def test_what_is_no_regular_file_is_never_waited_for(call: Call, scenario: str, tmp_path: Path, reader: str) -> None:
    suffix = ".py" if reader.endswith(":Name") else ".yaml"
    os.mkfifo(tmp_path / f"pipe{suffix}")
    (tmp_path / f"device{suffix}").symlink_to("/dev/zero")
    (tmp_path / f"folder{suffix}").mkdir()
    (tmp_path / f"circle{suffix}").symlink_to(f"circle{suffix}")
    for name in ("pipe", "device", "folder", "circle"):
        expect(call("check", scenario, f"--set={reader.format(tmp_path / (name + suffix))}"))


@pytest.mark.parametrize("suffix", [".py", ".yaml"])
def test_a_pipe_is_no_scenario(call: Call, tmp_path: Path, suffix: str) -> None:
    os.mkfifo(tmp_path / f"pipe{suffix}")
    expect(call("check", str(tmp_path / f"pipe{suffix}")), "not a regular file")


@pytest.mark.slow
@pytest.mark.parametrize("reader", READERS[:-1])
def test_files_larger_than_the_memory_are_not_read(call: Call, scenario: str, tmp_path: Path, reader: str) -> None:
    with (tmp_path / "large.yaml").open("wb") as file:
        file.write(b"text " * (1 << 19))  # the start decides whether a corpus is text
        file.truncate(1 << 42)  # a hole: it takes no room on the disk
    answer = call("check", scenario, f"--set={reader.format(tmp_path / 'large.yaml')}")
    (tmp_path / "large.yaml").unlink()  # pytest keeps its folders, and who copies them would write terabytes
    expect(answer, "of memory")


def npy(shape: str, descr: str = "'<u2'") -> bytes:
    header = f"{{'descr': {descr}, 'fortran_order': False, 'shape': {shape}, }}".encode().ljust(117) + b"\n"
    return b"\x93NUMPY\x01\x00" + len(header).to_bytes(2, "little") + header + bytes(1000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        *(npy(f"({shape},)") for shape in ("10" * 9, "1" + "0" * 40, "-5", "'a'", "(" * 30)),
        *(npy("(5,)", descr) for descr in ("'|O'", "'|V1000000000'", "[('a', '<u2')]", "__import__('os')")),
    ],
)
def test_headers_of_arrays_that_lie_are_refused(call: Call, scenario: str, tmp_path: Path, data: bytes) -> None:
    (tmp_path / "tokens.npy").write_bytes(data)
    expect(call("check", scenario, f"--set=workload.corpus=file:{tmp_path / 'tokens.npy'}"), "token")


def test_a_compressed_text_that_unfolds_to_far_more_is_no_text(call: Call, scenario: str, tmp_path: Path) -> None:
    (tmp_path / "bomb.gz").write_bytes(gzip.compress(bytes(10_000_000)))
    changes = [f"--set=workload.corpus=file:{tmp_path / 'bomb.gz'}", "--set=workload.format=gzip"]
    expect(call("check", scenario, *changes), "bomb.gz", "200 times")


def test_numbers_from_python_are_held_to_the_same(scenario: str) -> None:
    data: dict[str, Any] = load_scenario(scenario).to_dict()
    for value in (10**400, 10**5000, float("inf"), -(10**400)):
        for key in ("steps", "seed"):
            with pytest.raises(InputError):
                Scenario.from_dict({**data, key: value})
        with pytest.raises(InputError):
            Scenario.from_dict({**data, "network": {"bandwidth": value}})
