"""Checkpoints pass between actors and their folder. The actors are plain objects in this process."""

import errno
from collections import Counter

import pytest
import ray
import torch

from simdist.engines.checkpoint_state import SavedBlock, SerializedBlock
from simdist.files import block_files
from simdist.ray import checkpoint_transfer, file_transfer
from simdist.ray.checkpoint_transfer import CheckpointActor, restore_states, write_states
from simdist.ray.shared_folder import is_shared, mark_folder

CHUNK_BYTES = 1500
SHARED = torch.arange(1000.0)


class StateActor(CheckpointActor):
    def __init__(self, workers):
        super().__init__()
        self.workers = workers

    def node(self):
        return "id", f"10.0.0.{self.workers[0] % 2}"

    def save(self):
        return SavedBlock(self.workers, "workers", [[SHARED, SHARED + 1 + i] for i in self.workers]).to_bytes()

    def restore(self, archives, step):
        return step, [SavedBlock.from_bytes(archive) for archive in archives]


class LocalGroup:
    """Calls its actors at once, and counts the bytes that pass through the driver."""

    def __init__(self, *blocks):
        self.blocks = blocks
        self.actors = [StateActor(workers) for workers in blocks]
        self.relayed = Counter()

    def submit_one(self, index, method, *arguments):
        result = getattr(self.actors[index], method)(*arguments)
        for value in (result, *arguments):
            if isinstance(value, bytes):
                assert len(value) <= CHUNK_BYTES
                self.relayed[index] += len(value)
        return result

    call_one = submit_one

    def call(self, method):
        return [self.submit_one(index, method) for index in range(len(self.actors))]

    def wait_for(self, results, actors=None):
        return results


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    monkeypatch.setattr(block_files, "MIN_PART_BYTES", 4000)
    monkeypatch.setattr(checkpoint_transfer, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(file_transfer, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(ray, "put", lambda value: value)
    monkeypatch.setattr(ray, "get", lambda value: value)


@pytest.mark.parametrize("shared", [True, False])
def test_files_pass_through_the_driver_only_if_actors_cannot_reach_them(tmp_path, monkeypatch, shared):
    if not shared:
        monkeypatch.setattr(checkpoint_transfer, "is_shared", lambda marker: False)
        monkeypatch.setattr(checkpoint_transfer, "digest_file", lambda path: (0, "another file"))
    saving = LocalGroup(range(2), range(2, 3), range(3, 4))
    stored = write_states(saving, tmp_path)
    assert [(workers, bytes(block)) for workers, block in stored] == [(x.workers, x.save()) for x in saving.actors]
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert len(sizes) == 3 + 1 + 4
    assert saving.relayed.total() == (0 if shared else sum(sizes.values()))
    assert not any(actor._unwritten for actor in saving.actors)

    resuming = LocalGroup(range(1), range(1, 3), range(3, 4))
    results = restore_states(resuming, [SerializedBlock(*pair) for pair in stored], 7)
    assert [(step, [block.workers[0] for block in blocks]) for step, blocks in results] == [
        (7, [0]),
        (7, [0, 2]),
        (7, [3]),
    ]
    torch.testing.assert_close(results[1][1][1].states, [[SHARED, SHARED + 3]])
    assert resuming.relayed[2] == (0 if shared else sizes["block-2.pt"] + 2 * 4000)
    assert not any(actor._received for actor in resuming.actors)


def test_converted_states_are_restored_from_memory():
    part = SerializedBlock(range(1), StateActor(range(1)).save())
    ((_, (block,)),) = restore_states(LocalGroup(range(1)), [part], 1)
    torch.testing.assert_close(block.states, [[SHARED, SHARED + 1]])


def test_a_full_disk_on_a_node_is_raised_on_the_driver(tmp_path, monkeypatch):
    def fail(path, chunks):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(checkpoint_transfer, "write_new_file", fail)
    with pytest.raises(OSError, match="full") as caught:
        write_states(LocalGroup(range(1)), tmp_path)
    assert caught.value.errno == errno.ENOSPC


def test_a_folder_is_shared_only_with_the_same_account(tmp_path, monkeypatch):
    with mark_folder(tmp_path) as marker:
        assert is_shared(marker)
        with monkeypatch.context() as patch:
            patch.setattr("os.geteuid", lambda: marker.stat().st_uid + 1)
            assert not is_shared(marker)
    assert not is_shared(marker)
