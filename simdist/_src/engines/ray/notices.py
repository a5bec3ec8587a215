"""Messages for the user that arise while an actor builds its program. The driver shows no other output of actors."""

from __future__ import annotations

_pending: list[str] = []


def post_notice(text: str) -> None:
    """Let the driver print ``text`` when the actors have started. Equal messages are printed once."""
    _pending.append(text)


def take_notices() -> list[str]:
    """Return and forget this process's messages."""
    notices = _pending.copy()
    _pending.clear()
    return notices
