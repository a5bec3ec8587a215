"""Checkpoints pass between actors and their folder. The actors are plain objects in this process."""

import errno
from collections import Counter
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import ray
import torch
from typer.testing import CliRunner

from simdist._src.base.errors import RunError
from simdist._src.base.files import block_files
from simdist._src.base.files.remote_parts import RemoteFolder, RemoteParts
from simdist._src.engines.checkpoint_state import SavedBlock, SerializedBlock, select_saved_states, select_workers
from simdist._src.engines.ray import checkpoint_transfer, file_transfer
from simdist._src.engines.ray.checkpoint_transfer import CheckpointActor, restore_states, write_states
from simdist._src.engines.ray.shared_folder import is_shared, mark_folder
from simdist._src.frontend.commands.cli import app
from simdist._src.frontend.commands.declarations import training
from simdist._src.runs.storage.checkpoints import CheckpointManager, RunHistory
from simdist._src.runs.storage.operation_log import ProgramFile
from simdist._src.runs.storage.staging import open_output, open_results

CHUNK_BYTES = 1500
SHARED = torch.arange(1000.0)


def list_states(workers):
    return [[SHARED, SHARED + 1 + worker] for worker in workers]


class StateActor(CheckpointActor):
    def __init__(self, workers):
        super().__init__()
        self.workers = workers

    def node(self):
        return "id", f"10.0.0.{self.workers[0] % 2}"

    def save(self):
        return SavedBlock(self.workers, "workers", list_states(self.workers)).to_bytes()

    def restore(self, archives, step):
        return step, select_saved_states(archives, self.workers, "workers")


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
        monkeypatch.setattr(checkpoint_transfer, "mark_folder", lambda folder: nullcontext(folder / "absent"))
    saving = LocalGroup(range(2), range(2, 3), range(3, 4))
    stored = write_states(saving, tmp_path)
    assert [(workers, bytes(block)) for workers, block in stored] == [(x.workers, x.save()) for x in saving.actors]
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert len(sizes) == 3 + 1 + 4
    assert saving.relayed.total() == (0 if shared else sum(sizes.values()))
    assert not any(actor._unwritten for actor in saving.actors)

    resuming = LocalGroup(range(1), range(1, 3), range(3, 4))
    results = restore_states(resuming, [SerializedBlock(*pair) for pair in stored], select_workers, 7)
    torch.testing.assert_close(results, [(7, list_states(workers)) for workers in resuming.blocks])
    # An actor gets the shared tensor once, and no tensor of another actor's worker.
    assert resuming.relayed[0] == (0 if shared else sizes["block-0.pt"] + 2 * 4000)
    assert resuming.relayed[1] == (0 if shared else sizes["block-0.pt"] + sizes["block-1.pt"] + 3 * 4000)
    assert not any(actor._received for actor in resuming.actors)


def save(place, group, step, keep=1):
    manager = CheckpointManager(place.local_folder, {}, {}, keep=keep)
    publish = partial(place.publish, place.local_folder)
    manager.write(step, {}, 0.0, partial(write_states, group), RunHistory([], [], ProgramFile()), publish=publish)
    publish()
    return manager


def begin_run(place):
    place.local_folder.mkdir()
    for name in ("scenario.yaml", "environment.json"):
        (place.local_folder / name).write_text("{}")
    place.begin_writing()


def save_to_url(url, group, steps):
    with open_output(url, "run") as place:
        begin_run(place)
        for step in steps:
            save(place, group, step)


def restore_from_url(url, group):
    with open_results(url, checkpoints=True, parts=False) as place:
        assert not [*place.local_folder.rglob("part-*")]
        checkpoint = CheckpointManager(place.local_folder, {}, {}, keep=1).latest(print)
        return checkpoint and restore_states(
            group, [SerializedBlock(*pair) for pair in checkpoint.blocks], select_workers, 7
        )


@pytest.mark.parametrize("reachable", [True, False])
def test_tensors_pass_through_the_driver_only_if_actors_cannot_reach_the_url(tmp_path, monkeypatch, reachable):
    monkeypatch.setattr(checkpoint_transfer, "is_shared", lambda marker: False)
    if not reachable:
        monkeypatch.setattr(RemoteFolder, "is_reachable", lambda self: False)
    saving = LocalGroup(range(2), range(2, 3), range(3, 4))
    save_to_url(tmp_path.as_uri(), saving, [1, 2])
    files = [path for path in tmp_path.glob("checkpoints/*/*") if path.name.startswith(("part", "block"))]
    assert Counter(path.parent.name for path in files) == {"step-00000002": 3 + 1 + 4}
    own_bytes = sum(path.stat().st_size for path in files if path.suffix == ".pt")
    assert saving.relayed.total() == 2 * (own_bytes + (0 if reachable else 5 * 4000))

    resuming = LocalGroup(range(4))
    torch.testing.assert_close(restore_from_url(tmp_path.as_uri(), resuming), [(7, list_states(range(4)))])
    assert resuming.relayed.total() == (0 if reachable else 5 * 4000)
    assert all(path.exists() for path in files)


@pytest.mark.slow
def test_an_actor_downloads_each_of_its_tensors_once(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_transfer, "is_shared", lambda marker: False)
    save_to_url(tmp_path.as_uri(), LocalGroup(range(2), range(2, 4)), [1])
    with mock.patch.object(RemoteParts, "__getitem__", autospec=True, side_effect=RemoteParts.__getitem__) as download:
        results = restore_from_url(tmp_path.as_uri(), LocalGroup(range(1, 3)))
    torch.testing.assert_close(results, [(7, list_states(range(1, 3)))])
    assert download.call_count == 1 + 2


def test_a_checkpoint_whose_manifest_cannot_be_uploaded_is_made_whole_locally(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_transfer, "is_shared", lambda marker: False)
    group = LocalGroup(range(2))
    with open_output(tmp_path.as_uri(), "run") as place:
        begin_run(place)
        assert not save(place, group, 1).is_local(1)
        with mock.patch("simdist._src.runs.storage.staging.push", side_effect=RunError("expired")):
            assert save(place, group, 2).is_local(2)
        assert [path.parent.name for path in tmp_path.rglob("manifest.json")] == ["step-00000001"]
    assert [path.parent.name for path in tmp_path.rglob("manifest.json")] == ["step-00000002"]


@pytest.mark.slow
def test_only_whole_checkpoints_count_toward_keep(tmp_path):
    group = LocalGroup(range(1))
    with open_output(str(tmp_path / "run"), "run") as place:
        for step in (1, 2):
            save(place, group, step, keep=2)
        next(tmp_path.glob("run/checkpoints/*2/part-*")).unlink()
        kept = []
        for step in (3, 4):
            save(place, group, step, keep=2)
            kept.append(sorted(int(path.name[-1]) for path in tmp_path.glob("run/checkpoints/step-*")))
    assert kept == [[1, 2, 3], [3, 4]]


def test_a_damaged_part_at_the_url_is_never_restored(tmp_path, monkeypatch):
    save_to_url(tmp_path.as_uri(), LocalGroup(range(1)), [1])
    part = next(tmp_path.rglob("part-*"))
    part.write_bytes(bytes(4000))
    with pytest.raises(RunError, match=part.name):
        restore_from_url(tmp_path.as_uri(), LocalGroup(range(1)))
    part.unlink()
    assert restore_from_url(tmp_path.as_uri(), LocalGroup(range(1))) is None


@pytest.mark.slow
@pytest.mark.parametrize(("options", "downloaded"), [([], 2), (["--ray-address=10.0.0.1:6379"], 0)])
def test_resuming_on_a_cluster_leaves_the_tensors_at_the_url(tmp_path, monkeypatch, options, downloaded):
    save_to_url(tmp_path.as_uri(), LocalGroup(range(1)), [1])
    parts = []
    monkeypatch.setattr(
        "simdist._src.runs.resume.resume", lambda folder, *_, **__: parts.extend(folder.rglob("part-*"))
    )
    monkeypatch.setattr(training, "_preload_ray_workers", lambda *_: None)
    monkeypatch.setattr(training, "_read_result", lambda *_: {})
    assert CliRunner().invoke(app, ["resume", tmp_path.as_uri(), *options]).exit_code == 0
    assert len(parts) == downloaded


def test_a_url_is_reachable_only_with_the_drivers_token(tmp_path):
    (tmp_path / ".simdist-owner").write_text("ours")
    urls = [(tmp_path, "ours"), (tmp_path, "theirs"), (tmp_path / "absent", "ours")]
    assert [RemoteFolder(path.as_uri(), token, ".").is_reachable() for path, token in urls] == [True, False, False]


def test_converted_states_are_restored_from_memory():
    part = SerializedBlock(range(1), StateActor(range(1)).save())
    results = restore_states(LocalGroup(range(1)), [part], select_workers, 1)
    torch.testing.assert_close(results, [(1, list_states(range(1)))])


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
