"""The processes of a run on one machine write one offloaded model, and each gets the same model as if it built one."""

import gc
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import torch
from torch import nn

import simdist
from simdist._src.models import hugging_face
from simdist._src.models.module_adapter.model_store import ModelStore
from simdist._src.models.module_adapter.offloading import build_offloaded, build_once, prepare_module
from simdist._src.models.transformers import Transformers
from simdist._src.runs.builders import build_task
from simdist._src.runs.user_state import get_store_name, preserve_user_state
from simdist._src.worker.program.mapped_tensors import MIN_MAPPED_BYTES, is_mapped, map_to_file
from tests.models.architectures import LLAMA
from tests.training.parallelism.test_streaming import make_scenario

ROWS = MIN_MAPPED_BYTES // 32
#: Its embedding and its head are large enough for files.
WORKLOAD = {"name": "transformers", "model": "llama", "config": LLAMA | {"vocab_size": ROWS}}
WORKLOAD |= {"context": 8, "batch": 1, "validation_batches": 1}


@pytest.fixture
def root(tmp_path, monkeypatch):
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


def count_weight_files(root):
    return sum(path.name.startswith("tmp") for path in root.glob("simdist-*/*"))


def build_random():
    """Return a model and values that differ in every call."""
    values = {
        "large": map_to_file(torch.randn(ROWS, 16)),
        "view": map_to_file(torch.randn(ROWS, 16).bfloat16())[3:].t(),
        "small": torch.randn(3),
    }
    return nn.Linear(2, 2), values


def load(store, build=build_random, key="cpu"):
    return store.load_or_build(key, build, lambda: None)


def test_a_second_process_maps_the_files_of_the_first_and_cannot_change_them(root):
    calls = []
    with closing(ModelStore()) as first, closing(ModelStore(first.name)) as second:
        model, values = first.load_or_build("cpu", build_random, lambda: calls.append("first"))
        copy, copied = second.load_or_build("cpu", build_random, lambda: calls.append("second"))
        assert count_weight_files(root) == 2
    assert calls == ["second"]
    assert not list(root.iterdir())
    torch.testing.assert_close(copy.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(copied, values, rtol=0, atol=0, check_stride=True)
    assert [is_mapped(x) for x in copied.values()] == [True, True, False]
    copied["large"].zero_()
    assert values["large"].all()


def test_other_runs_and_devices_get_their_own_models(root):
    with closing(ModelStore()) as store, closing(ModelStore()) as other:
        built = [load(store), load(store, key="cuda"), load(other)]
        assert count_weight_files(root) == 6
    assert len({float(values["small"][0]) for _, values in built}) == 3


def test_processes_that_start_together_wait_for_one_model(root):
    barrier = threading.Barrier(4)
    stores = [ModelStore("run") for _ in range(barrier.parties)]

    def start(store):
        barrier.wait()
        return load(store)[1]

    with ThreadPoolExecutor(barrier.parties) as pool:
        results = list(pool.map(start, stores))
    assert count_weight_files(root) == 2
    for store in stores:
        store.close()
    assert all(torch.equal(values["large"], results[0]["large"]) for values in results)


def test_processes_build_at_the_same_time_if_the_model_cannot_be_pickled(root):
    barrier = threading.Barrier(2, timeout=60)

    def build_with_others():
        barrier.wait()
        return build_random()

    with closing(ModelStore()) as store, ThreadPoolExecutor(2) as pool:
        _, values = load(store, lambda: (lambda: None, build_random()[1]))
        results = list(pool.map(load, [store] * 2, [build_with_others] * 2))
    assert not any(torch.equal(own["large"], values["large"]) for _, own in results)


def test_the_files_of_a_freed_model_are_deleted_and_the_next_process_builds_its_own(root):
    with closing(ModelStore()) as store:
        expected = load(store)[1]["small"]
        gc.collect()
        assert count_weight_files(root) == 0
        assert not torch.equal(load(store)[1]["small"], expected)


def test_a_model_in_memory_leaves_the_sharing_to_the_next_process(root):
    with closing(ModelStore()) as store:
        assert load(store, lambda: ("whole", None)) == ("whole", None)
        _, values = load(store)
        assert torch.equal(load(store)[1]["large"], values["large"])


def test_a_process_builds_its_own_model_without_a_temporary_folder(root):
    root.rmdir()
    assert load(ModelStore(), lambda: ("own", {})) == ("own", {})


def test_a_second_model_of_one_task_is_not_a_copy_of_the_first(root):
    def prepare():
        return prepare_module(nn.Linear(2, 2), torch.float32, torch.device("cpu"))

    with closing(ModelStore()) as store:
        first, second = build_offloaded(lambda: [build_once("cpu", prepare, lambda: None) for _ in range(2)], 0, store)
    assert not torch.equal(first[1]["weight"], second[1]["weight"])


class OwnWorkload(Transformers):
    name: str = "own_transformers"


@pytest.mark.parametrize(("kind", "device"), [(Transformers, "meta"), (OwnWorkload, "cpu")])
def test_an_actor_takes_the_drivers_model_unless_the_workload_is_custom(kind, device, root, monkeypatch):
    def create_model(name, config):
        model = original(name, config)
        devices.append(model.device.type)
        return model

    devices = []
    original = hugging_face.create_model
    monkeypatch.setattr(hugging_face, "create_model", create_model)
    monkeypatch.setattr("simdist._src.runs.builders.check_size", lambda *args, **kwargs: None)
    scenario = make_scenario(True, workload=kind(**{key: x for key, x in WORKLOAD.items() if key != "name"}))
    with preserve_user_state():
        driver = build_task(scenario)
        actor = build_task(scenario, hosts_workers=True, store_name=get_store_name(driver))
    # An actor that takes the model still calls its constructor, on the meta device.
    assert devices == ["cpu", device]
    assert actor.streaming_obstacle is None
    assert not list(root.glob("simdist-*"))
    torch.testing.assert_close(actor.initial(), driver.initial(), rtol=0, atol=0)


@pytest.mark.slow
def test_ray_actors_train_the_model_that_the_driver_has_built(tmp_path, monkeypatch, warm_actors):
    def create_model(name, config):
        torch.rand(1)  # an actor that built its own model would draw other weights
        return original(name, config)

    original = hugging_face.create_model
    monkeypatch.setattr(hugging_face, "create_model", create_model)
    expected = simdist.run(make_scenario(False, workload=WORKLOAD, engine={}), tmp_path / "inline", progress=False)
    found = simdist.run(make_scenario(True, workload=WORKLOAD), tmp_path / "ray", progress=False)
    assert found.summary["params_sha256"] == expected.summary["params_sha256"]
