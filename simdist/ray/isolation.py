"""Keep a local Ray instance from contacting other hosts or writing to the home directory."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any


@contextmanager
def disable_api_server() -> Iterator[None]:
    """Start Ray head nodes in this process without their API server (the dashboard process).

    Even with ``include_dashboard=False``, Ray starts that process for its usage-statistics module, which queries
    cloud metadata addresses before it checks ``RAY_USAGE_STATS_ENABLED``. Tasks and actors do not need the process,
    and Ray has no public setting that turns it off.
    """
    import ray._private.node

    node: Any = ray._private.node.Node
    original = node.start_api_server
    node.start_api_server = lambda *args, **kwargs: None
    try:
        yield
    finally:
        node.start_api_server = original


def ensure_auth_token() -> None:
    """Put a random Ray authentication token in this process's environment, unless the user has configured one.

    Ray would otherwise write a token to ``~/.ray/auth_token``, which some versions make world-readable. The variable
    stays set because Ray keeps authentication enabled for the rest of the process.
    """
    if os.environ.get("RAY_AUTH_MODE", "token").lower() != "token" or _has_auth_token():
        return
    os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    with suppress(ImportError):  # older versions of Ray have no authentication
        from ray._raylet import AuthenticationTokenLoader  # type: ignore[attr-defined]  # missing from Ray's stubs

        AuthenticationTokenLoader.instance().reset_cache()


def _has_auth_token() -> bool:
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return True
    try:
        return (Path.home() / ".ray" / "auth_token").stat().st_size > 0
    except (OSError, RuntimeError):  # no such file, or no home directory
        return False
