"""``corpus: fineweb`` fetches the shards that a run needs. A local server with small shards stands in for the hub."""

import hashlib
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np
import pytest

import simdist
from simdist._src.models.data import fineweb
from simdist._src.runs.builders import build_task
from simdist._src.runs.scenario.overrides import override
from simdist.errors import InputError
from tests.models.test_corpus_tokens import shard

constants = pytest.importorskip("huggingface_hub.constants")

COMMIT = "c" * 40
NAMES = ["fineweb_val_000000.bin", *(f"fineweb_train_{index:06}.bin" for index in (1, 2, 3))]
#: Shard i holds the 100 tokens from 100 i on.
FILES = {name: shard(100 * index + np.arange(100)) for index, name in enumerate(NAMES)}
MODEL = {"name": "decoder", "width": 2, "depth": 1, "heads": 1, "hidden": 2, "vocabulary": 50_257, "context": 4}
#: A step reads 20 tokens.
BASE = simdist.Scenario(
    steps=4,
    workload={**MODEL, "batch": 5, "corpus": "fineweb", "validation_batches": 1},
    optimizer={"name": "sgd", "lr": 0.1},
    evaluation={"every": 0},
)


@pytest.fixture
def downloads(tmp_path, monkeypatch):
    """Serve ``FILES`` as the hub does, and return the names of those that are downloaded."""
    found = []

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self):
            folder, _, name = self.path.rsplit("/", 2)
            exists = folder == "/datasets/kjj0/fineweb10B-gpt2/resolve" and name in FILES
            body = FILES[name] if exists else b""
            self.send_response(200 if exists else 404)
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("ETag", hashlib.sha256(body).hexdigest())
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            return body

        def do_GET(self):
            found.append(self.path.rpartition("/")[2])
            self.wfile.write(self.do_HEAD())

        def log_message(self, *args):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        local = {"ENDPOINT": endpoint, "HUGGINGFACE_CO_URL_TEMPLATE": template, "HF_HUB_CACHE": str(tmp_path / "hub")}
        for key, value in {**local, "HF_HUB_OFFLINE": False, "HF_HUB_DISABLE_TELEMETRY": True}.items():
            monkeypatch.setattr(constants, key, value)
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield found
        server.shutdown()
        thread.join()


def read_starts(task, steps):
    return [start for step in range(1, steps + 1) for start in task.batch(0, step)[0][:, 0].tolist()]


def test_a_longer_run_fetches_more_shards_and_starts_like_a_shorter_one(downloads, monkeypatch):
    short = build_task(BASE)
    assert downloads == NAMES[:2]
    long = build_task(override(BASE, {"steps": 5}))  # its last target is in the next shard
    assert downloads == NAMES[:3]
    assert long.data_hash == short.data_hash
    assert read_starts(long, 4) == read_starts(short, 4)
    assert sorted(read_starts(long, 10)[:49]) == list(range(100, 296, 4))
    assert long.validation[0][0].max() == 99
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert build_task(override(BASE, {"steps": 9})).sampler.length == 200


def test_a_run_beyond_the_last_shard_takes_more_epochs(downloads, monkeypatch):
    with pytest.raises(InputError, match=r"fineweb_train_000004\.bin could not be downloaded.*file:PATH"):
        build_task(override(BASE, {"steps": 30}))
    monkeypatch.setattr(fineweb, "TRAINING_SHARDS", 3)
    assert 30 * build_task(override(BASE, {"steps": 30})).sampler.epochs_per_step == pytest.approx(2)


def test_the_vocabulary_must_cover_the_shards_that_are_not_fetched_yet(downloads):
    with pytest.raises(InputError, match=r"workload\.vocabulary=50304"):
        build_task(override(BASE, {"workload.vocabulary": 1000}))


def test_the_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(InputError, match=r"simdist-testbed\[fineweb\]"):
        build_task(BASE)


@pytest.mark.slow
def test_an_extended_run_equals_an_uninterrupted_one(downloads, tmp_path):
    simdist.run(override(BASE, {"checkpoint.every": 4}), out=tmp_path / "extended", progress=False)
    extended = simdist.resume(tmp_path / "extended", steps=12, progress=False)
    whole = simdist.run(override(BASE, {"steps": 12}), out=tmp_path / "whole", progress=False)
    assert extended.summary["params_sha256"] == whole.summary["params_sha256"]
    assert downloads == NAMES
