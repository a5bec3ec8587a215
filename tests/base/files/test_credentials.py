"""Credentials in URLs reach the file system, but no message or stored file."""

import json
import shlex
import traceback
from pathlib import Path
from typing import ClassVar
from urllib.parse import unquote, urlsplit

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from typer.testing import CliRunner

from simdist._src.base import url_redaction
from simdist._src.base.errors import InputError, format_command
from simdist._src.base.files.remote import pull
from simdist._src.base.url_redaction import URLS_VARIABLE, is_redacted, redact, restore_data
from simdist._src.frontend.commands.cli import app
from simdist._src.runs.tracking.tracker import build_run_metadata

SECRET = "hunter2"


class LoginFileSystem(MemoryFileSystem):
    """An in-memory store that accepts any secret starting with SECRET and quotes the others in its error."""

    protocol = "login"
    store: ClassVar = {}
    pseudo_dirs: ClassVar = [""]

    def __init__(self, secret):
        if not secret.startswith(SECRET):
            raise PermissionError(f"login failed with {secret}")
        super().__init__()

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(urlsplit(path).path)

    @staticmethod
    def _get_kwargs_from_urls(path):
        parts = urlsplit(path)
        return {"secret": unquote(parts.password or parts.query.removeprefix("token="))}


fsspec.register_implementation("login", LoginFileSystem)


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("sftp://me:p@s's@host:22/a@b", "sftp://***@host:22/a@b"),
        ("s3://KEY:se/cr+et@bucket/a", "s3://***@bucket/a"),
        ("https://token@host/a", "https://***@host/a"),
        ("sftp:/me:pw@host/a", "sftp:/***@host/a"),
        ("zip://a.txt::simplecache::ftp://me:pw@host/a.zip", "zip://a.txt::simplecache::ftp://***@host/a.zip"),
        ("abfs://box@account/a?sp=r&se=2030-01-01T00:00Z&sig=a%2B=", "abfs://box@account/a?sp=r&se=***&sig=***"),
        ("https://h/a?X-Amz-Credential=a/b&X-Amz-Signature=c", "https://h/a?X-Amz-Credential=***&X-Amz-Signature=***"),
        ("https://h/a?api_key=1,https://h/b?token=2", "https://h/a?api_key=***,https://h/b?token=***"),
        ("ftp://a:b@h/x,ftp://c:d@h/y", "ftp://***@h/x,ftp://***@h/y"),
    ],
)
def test_credentials_are_masked(url, expected):
    assert redact(url) == redact(expected) == expected
    assert is_redacted(expected)
    assert not is_redacted(url)
    assert str(InputError(f"got {url!r} ({url}).")).replace('"', "'") == f"got {expected!r} ({expected})."
    assert shlex.split(format_command("resume", url))[-1] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "url",
    [
        "sftp://me@host:22/a@b",
        "hf://datasets/org/name@main/a.txt",
        "github://org:repo@main/a.txt",
        "file:/data/a:b@c",
        "https://host:8080/a@b?tokenizer=gpt2&author=me&policy=x",
    ],
)
def test_other_urls_are_unchanged(url):
    assert redact(url) == url


def test_third_party_errors_do_not_reveal_secrets(tmp_path):
    url = "login://me:wrong%21word@host/run"
    with pytest.raises(InputError, match="login failed") as caught:
        pull(url, tmp_path)
    assert "wrong" not in "".join(traceback.format_exception(caught.value))


def test_credentials_are_restored_only_for_the_same_url(monkeypatch):
    monkeypatch.setenv(URLS_VARIABLE, "login://me:pw@host/a")
    others = ["login://***@other/a", "login://***@host/b"]
    assert restore_data(["login://***@host/a", *others]) == ["login://me:pw@host/a", *others]


def test_trackers_get_redacted_settings(tmp_path):
    assert build_run_metadata(tmp_path, {"corpus": "login://me:pw@host/a"}).settings == {"corpus": "login://***@host/a"}


@pytest.fixture(params=["login://me:{secret}@host/{name}", "login://host/{name}?token={secret}"])
def make_url(request):
    return lambda name, secret=SECRET: request.param.format(name=name, secret=secret)


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    """Run a command as if in a new process, and check its output and all files for the secret."""
    monkeypatch.chdir(tmp_path)
    LoginFileSystem.store.clear()
    LoginFileSystem(SECRET).pipe({"/a.txt": b"some text " * 500, "/b.txt": b"other text " * 500})
    (tmp_path / "tiny.yaml").write_text(
        "steps: 2\nmesh: {replicas: 2, shards: 1}\nengine: {name: inline}\noptimizer: {name: sgd, lr: 0.1}\n"
        "checkpoint: {every: 1}\n"
        "workload: {name: byte_gpt, width: 8, depth: 1, heads: 1, context: 8, batch: 1, validation_batches: 1}\n"
    )

    def run(*words, status=0):
        monkeypatch.setattr(url_redaction, "_remembered", {})
        monkeypatch.setattr("sys.argv", ["simdist", *words])
        result = CliRunner().invoke(app, words)
        assert result.exit_code == status, result.output
        assert SECRET not in result.output
        files = {name: file.getvalue() for name, file in LoginFileSystem.store.items()}
        files |= {str(path): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
        assert not [name for name, content in files.items() if SECRET.encode() in name.encode() + content]
        return result.output

    return run


@pytest.mark.cover(1)
@pytest.mark.slow
def test_run_resumes_and_repeats_with_a_renewed_secret(invoke, make_url, monkeypatch):
    out, corpus = make_url("run"), make_url("a.txt")
    invoke("run", "tiny.yaml", "--set", f"workload.corpus={corpus}", "--out", out)
    assert URLS_VARIABLE in invoke("resume", redact(out), status=2)
    assert redact(corpus) in invoke("resume", out, "--set", "steps=3", status=2)
    monkeypatch.setenv(URLS_VARIABLE, f"{out} {make_url('a.txt', SECRET + 'new')}")
    invoke("resume", redact(out), "--set", "steps=3", "--json")
    invoke("retime", out, "--set", "network.bandwidth=1Gbit/s")
    pull(out, Path("resumed"))
    invoke("run", "resumed/scenario.yaml", "--out", "repeated")
    resumed, repeated = (json.loads(Path(name, "summary.json").read_text()) for name in ("resumed", "repeated"))
    assert (resumed["steps"], resumed["params_sha256"]) == (3, repeated["params_sha256"])


@pytest.mark.slow
def test_sweep_skips_finished_points_with_a_renewed_secret(invoke, make_url):
    stored = []
    for secret in (SECRET, SECRET + "new"):
        over = f"workload.corpus={make_url('a.txt', secret)!r},{make_url('b.txt', secret)!r}"
        invoke("sweep", "tiny.yaml", "--over", over, "--out", make_url("sweep", secret))
        stored.append({name: file.getvalue() for name, file in LoginFileSystem.store.items() if "summary" in name})
    assert len(stored[0]) == 2
    assert stored[0] == stored[1]
