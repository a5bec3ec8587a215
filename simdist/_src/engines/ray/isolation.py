"""Keep a local Ray instance from contacting other hosts or writing to the home directory."""

from __future__ import annotations

import os
import secrets
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from simdist._src.engines.ray.internals import find_private, patch_private


@contextmanager
def disable_api_server() -> Iterator[None]:
    """Start Ray head nodes in this process without their API server (the dashboard process).

    Even with ``include_dashboard=False``, Ray starts that process for its usage-statistics module, which queries
    cloud metadata addresses before it checks ``RAY_USAGE_STATS_ENABLED``. Tasks and actors do not need the process,
    and Ray has no public setting that turns it off.
    """
    with patch_private("ray._private.node:Node", "start_api_server", lambda _: lambda *args, **kwargs: None) as patched:
        if not patched:
            warn_not_isolated("query cloud metadata addresses")
        yield


def warn_not_isolated(consequence: str) -> None:
    """Warn that the installed Ray lacks a private name that the isolation relies on."""
    warnings.warn(
        f"simdist cannot fully isolate this version of Ray, which may {consequence}; install the version in simdist's "
        "constraints.txt",
        RuntimeWarning,
        stacklevel=2,
    )


def requires_auth_token() -> bool:
    """Return whether Ray authenticates in this process, as it does by default since version 2.61."""
    if mode := os.environ.get("RAY_AUTH_MODE"):
        return mode.lower() != "disabled"
    is_enabled = find_private("ray._private.authentication.authentication_utils:is_token_auth_enabled")
    return bool(is_enabled and is_enabled())


def ensure_auth_token() -> None:
    """Put a random Ray authentication token in this process's environment, unless the user has configured one.

    Ray would otherwise write a token to ``~/.ray/auth_token``, which some versions make world-readable. The variable
    stays set because Ray keeps authentication enabled for the rest of the process.
    """
    if os.environ.get("RAY_AUTH_MODE", "token").lower() != "token" or _has_auth_token():
        return
    os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
    if loader := find_private("ray._raylet:AuthenticationTokenLoader"):  # older versions of Ray have no authentication
        loader.instance().reset_cache()


def _has_auth_token() -> bool:
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return True
    try:
        return (Path.home() / ".ray" / "auth_token").stat().st_size > 0
    except OSError, RuntimeError:  # no such file, or no home directory
        return False
