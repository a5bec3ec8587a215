"""Tensors in temporary files keep their values, and modules are built into such files."""

import errno
import tempfile

import pytest
import torch
from torch import nn

from simdist._src.models.module_adapter.offloading import build_offloaded, prepare_module
from simdist._src.worker.program.mapped_tensors import (
    MIN_MAPPED_BYTES,
    is_mapped,
    keep_releasing_pages,
    locate_file,
    map_to_file,
    map_written_bytes,
    name_files_in,
)

ROWS = MIN_MAPPED_BYTES // 32


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_mapped_tensor_keeps_its_values_and_later_writes(dtype, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    x = torch.randn(ROWS, 16).to(dtype)
    with keep_releasing_pages():
        mapped = map_to_file(x)
        mapped.mul_(2)
    assert is_mapped(mapped[1:])
    assert not is_mapped(x)
    assert map_to_file(mapped) is mapped
    assert torch.equal(mapped, 2 * x)
    assert not list(tmp_path.iterdir())


def test_a_process_that_is_killed_while_it_writes_would_leave_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    names = []

    def write(file):
        file.write(b"abc")
        names.extend(tmp_path.iterdir())

    data = map_written_bytes(write)
    assert bytes(data.numpy()) == b"abc"
    assert not names
    assert locate_file(data) is None


def test_a_named_file_is_removed_if_the_disk_is_full(tmp_path):
    def write(file):
        raise OSError(errno.ENOSPC, "No space left on device")

    with name_files_in(tmp_path):
        assert map_written_bytes(write) is None
    assert not list(tmp_path.iterdir())


def test_a_tensor_stays_in_memory_if_it_is_small_or_strided_or_no_file_can_be_written(tmp_path, monkeypatch):
    large = torch.randn(ROWS, 16)
    assert all(map_to_file(x) is x for x in (torch.ones(3), large.t()))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert map_to_file(large) is large


def test_layers_go_to_files_while_a_module_is_built_and_get_the_usual_values():
    mapped = []

    def create():
        torch.manual_seed(0)
        module = nn.Sequential()
        for _ in range(3):
            module.append(nn.Linear(ROWS, 16))
            mapped.append(is_mapped(module[0].weight))
        weight = torch.empty(ROWS, 16)
        module.late = nn.Parameter(weight)
        module.append(nn.ReLU())
        weight.normal_()
        nn.init.normal_(module[0].weight)
        return module

    size = 4 * 16 * ROWS
    module, values = build_offloaded(lambda: prepare_module(create(), torch.float64, torch.device("cpu")), 2 * size)
    assert mapped == [False, True, True]
    assert is_mapped(values["late"])
    assert module.late.untyped_storage().nbytes() == 8
    torch.testing.assert_close(values, dict(create().double().state_dict()), rtol=0, atol=0)
    assert build_offloaded(lambda: prepare_module(create(), torch.float32, torch.device("cpu")), 5 * size)[1] is None
