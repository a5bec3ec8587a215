"""The ``simdist`` command and ``python -m simdist``. Signal handlers are installed before any slow import."""

from __future__ import annotations

import sys

from simdist.machine.signals import hear, hear_no_more, leave


def main() -> None:
    """Entry point of the ``simdist`` command."""
    hear()
    try:
        from simdist.commands.cli import main as command
    except KeyboardInterrupt:
        hear_no_more()
        print("Interrupted", file=sys.stderr)
        leave(130)
    command()


if __name__ == "__main__":
    main()
