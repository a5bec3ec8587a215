"""Runs on Ray store their results on a real S3 server, which fails at seeded requests."""

import json
import logging
import random
import re
import shlex
import shutil
import signal
import threading
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import fsspec
import pytest

import simdist
from simdist._src.engines.ray import checkpoint_transfer
from simdist._src.runs.lockstep.record import LockstepRecord
from tests.base.files.offline_stores import register_offline_stores
from tests.engines.ray import shared
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture
pytestmark = pytest.mark.slow

#: Each matrix is large enough for a checkpoint part of its own.
SCENARIO = """
steps: 6
workload: {name: teacher, rows: 256, columns: 256, matrices: 1}
mesh: {replicas: 2}
optimizer: {name: sgd, lr: 0.01, momentum: 0.9}
schedule: {name: diloco, every: 4}
checkpoint: {every: 2, keep: 1}
engine: {name: ray, actors: 2}
"""


class FailingServer:
    """moto's S3 application, which rejects a range of the requests that are signed with some keys."""

    def __init__(self):
        from moto.server import create_backend_app

        self._application = create_backend_app("s3")
        self.fail((), range(0))

    def fail(self, keys, requests):
        self._keys = keys
        self._failing = requests
        self.counted = 0
        self.writes = []

    def __call__(self, environ, start_response):
        key = re.search(r"Credential=(\w+)", environ["HTTP_AUTHORIZATION"])[1]
        self.counted += key in self._keys
        if key in self._keys and self.counted in self._failing:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            start_response("403 Forbidden", [("Content-Type", "application/xml")])
            return [b"<Error><Code>AccessDenied</Code><Message>The key has expired</Message></Error>"]
        if environ["REQUEST_METHOD"] in ("PUT", "DELETE", "POST"):
            self.writes.append((key, environ["PATH_INFO"]))
        return self._application(environ, start_response)


@contextmanager
def hide_folder(folder):
    """Replace ``mark_folder``, so that the actors behave as on other nodes."""
    yield folder / "absent"


@pytest.fixture(scope="module")
def server():
    from s3fs import S3FileSystem
    from werkzeug.serving import make_server

    application = FailingServer()
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    http = make_server("127.0.0.1", 0, application, threaded=True)
    threading.Thread(target=http.serve_forever, daemon=True).start()
    variables = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{http.port}",
        "AWS_ACCESS_KEY_ID": "actors",
        "AWS_SECRET_ACCESS_KEY": "made-up",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "no_proxy": "127.0.0.1",
    }
    shared.end()  # the actors must inherit the variables
    with pytest.MonkeyPatch.context() as patch, shared.reuse_actors():
        for name, value in variables.items():
            patch.setenv(name, value)
        patch.setitem(fsspec.config.conf, "s3", {"key": "driver", "secret": "made-up"})
        patch.setattr(checkpoint_transfer, "mark_folder", hide_folder)
        fsspec.register_implementation("s3", S3FileSystem, clobber=True)
        try:
            shared.begin()
            application.store = S3FileSystem(key="test", use_listings_cache=False)
            application.store.mkdir("bucket")
            yield application
        finally:
            shared.end()
            register_offline_stores()
            http.shutdown()
            http.server_close()


@pytest.fixture(scope="module")
def scenario(tmp_path_factory):
    path = tmp_path_factory.mktemp("store") / "scenario.yaml"
    path.write_text(SCENARIO)
    return path


@pytest.fixture(scope="module")
def expected_hash(scenario):
    settings = {"engine": {"name": "inline"}}
    return simdist.run(scenario, scenario.with_name("run"), settings=settings, progress=False).summary["params_sha256"]


def read_hash(store, url):
    return json.loads(store.cat_file(f"{url}/summary.json"))["params_sha256"]


def list_whole_steps(store, url):
    manifests = {path: json.loads(store.cat_file(path)) for path in store.glob(f"{url}/checkpoints/*/manifest.json")}
    return [
        manifest["step"]
        for path, manifest in manifests.items()
        if all(store.exists(path.replace("manifest.json", name)) for name in manifest["files"])
    ]


@pytest.mark.cover(0)
def test_actors_store_parts_beside_folder_markers_and_a_refused_command_writes_nothing(
    server, scenario, expected_hash, call
):
    url = "s3://bucket/marked"
    server.store.call_s3("put_object", Bucket="bucket", Key="marked/", Body=b"")
    server.fail((), range(0))
    assert call("run", scenario, "--out", url, "--resume")[0] == 0
    assert {key for key, path in server.writes if "/part-" in path and "00000006" in path} == {"actors"}
    assert read_hash(server.store, url) == expected_hash
    server.fail((), range(0))
    assert call("resume", url, "--set", "optimizer.lr=0.5")[0] == 2
    assert call("run", scenario, "--out", url, "--resume", "--set", "seed=1")[0] == 2
    assert call("run", scenario, "--out", url)[0] == 2
    assert call("run", scenario, "--out", url, "--resume")[0] == 0
    assert server.writes == []


@pytest.mark.cover(1, ids=["^driver-1$", "^actors-0$"])
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("keys", ["driver", "actors", "driver+actors"])
def test_a_run_ends_with_its_hash_wherever_the_store_fails(server, scenario, expected_hash, call, keys, seed):
    draw = random.Random(f"{keys}{seed}")
    first = draw.randint(1, 12 if keys == "actors" else 80)
    url = f"s3://bucket/{keys.replace('+', '-')}-{seed}"
    command = ["run", scenario, "--out", url, "--resume", "--quiet"]
    server.fail(keys.split("+"), range(first, first + (10**6 if seed % 2 else draw.randint(1, 5))))
    add = LockstepRecord.add

    def interrupt_after_step_3(self, outcome):
        if outcome.step == 3:
            signal.raise_signal(signal.SIGTERM)
        add(self, outcome)

    with mock.patch.object(LockstepRecord, "add", interrupt_after_step_3):
        status, _, message = call(*command)
    assert status in (2, 130), message
    if any(path.endswith("manifest.json") for _, path in server.writes):
        assert list_whole_steps(server.store, url), "the last whole checkpoint was removed"

    server.fail((), range(0))
    if status == 130:
        promise = re.search(r"`simdist (resume .*?)` resumes after step (\d+)", " ".join(message.split()))
        assert promise, message
        hint, step = promise.groups()
        words = shlex.split(hint)
        status, _, news = call(*words)
        assert status == 0, news
        assert f"resuming after step {step}" in news
        if words[1] != url:
            assert simdist.load(words[1]).summary["params_sha256"] == expected_hash
            shutil.rmtree(Path(words[1]).parent)
    assert call(*command)[0] == 0
    assert read_hash(server.store, url) == expected_hash
    assert {path.split("/")[-2] for path in server.store.find(f"{url}/checkpoints")} == {"step-00000006"}
