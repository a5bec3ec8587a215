"""Archives whose large tensors are stored once."""

import hashlib
import io
from dataclasses import replace

import pytest
import torch

from simdist._src.base.files import block_files
from simdist._src.base.files.block_files import digest_file, split_block, write_blocks


def save(*tensors):
    file = io.BytesIO()
    torch.save(tensors, file)
    return file.getvalue()


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(block_files, "MIN_PART_BYTES", 4000)
    monkeypatch.setattr(block_files, "MAX_PART_BYTES", 3000)


@pytest.mark.slow
def test_equal_tensors_are_stored_once_and_archives_come_back_whole(tmp_path):
    shared = torch.arange(1000.0)
    archives = [save(torch.randn(999), shared, torch.randn(1600), shared.clone()) for _ in range(3)]
    stored = write_blocks(tmp_path, [(range(i, i + 1), archive) for i, archive in enumerate(archives)])
    assert [(workers[0], bytes(block)) for workers, block in stored] == list(enumerate(archives))
    assert sorted(path.stat().st_size for path in tmp_path.glob("part-*")) == [400] * 3 + [1000] + [3000] * 7
    files = {name: digest for _, block in stored for name, digest in block.files.items()}
    assert files == {path.name: digest_file(path) for path in tmp_path.iterdir()}
    own = (tmp_path / "block-1.pt").read_bytes()
    assert files["block-1.pt"] == (len(own), hashlib.sha256(own).hexdigest())


def test_an_archive_of_small_tensors_is_an_ordinary_file(tmp_path):
    archive = save(torch.randn(999))
    write_blocks(tmp_path, [(range(1), archive)])
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"block-0.pt": archive}


def test_torch_loads_from_files_in_the_folder_and_in_memory(tmp_path):
    tensors = torch.randn(2000), torch.randn(5)
    block, contents = split_block(tmp_path, 0, save(*tensors))
    name = block.parts[1][1]
    (tmp_path / name).write_bytes(contents.pop(name))
    with replace(block, contents=contents).open() as file:
        torch.testing.assert_close(torch.load(file), tensors, rtol=0, atol=0)
