"""The ``simdist`` command and ``python -m simdist``. Signal handlers are installed before any slow import."""

from __future__ import annotations

import sys

from simdist._src.base.machine.signals import exit_immediately, ignore_signals, install_signal_handlers


def main() -> None:
    """Entry point of the ``simdist`` command."""
    install_signal_handlers()
    try:
        from simdist._src.frontend.commands.cli import main as command
    except KeyboardInterrupt:
        ignore_signals()
        print("Interrupted", file=sys.stderr)
        exit_immediately(130)
    command()


if __name__ == "__main__":
    main()
