"""Check for a supported operating system before any POSIX-only module is imported."""

from __future__ import annotations

import os
import sys

_WINDOWS_MESSAGE = (
    "got native Windows, which lacks the POSIX signals and file locks that simdist uses; expected Linux: run "
    "`wsl --install` and install simdist inside WSL (https://learn.microsoft.com/windows/wsl/install)"
)


def require_supported_system() -> None:
    """Stop on native Windows with a message that points to WSL.

    Raises:
        SystemExit: with status 2, if this process is the ``simdist`` command.
        ImportError: in any other program.
    """
    system: str = sys.platform  # mypy would consider the rest unreachable after a direct comparison.
    if system != "win32":
        return
    if _is_command():
        print(f"simdist: {_WINDOWS_MESSAGE}", file=sys.stderr)
        sys.exit(2)
    raise ImportError(_WINDOWS_MESSAGE, name="simdist")


def _is_command() -> bool:
    """Return whether this process is the command, which imports the package before its entry point can catch errors."""
    program = sys.argv[0] if sys.argv else ""
    if program == "-m":  # Python is still importing the parent packages of the module that it will run.
        return sys.orig_argv[-len(sys.argv)] in ("simdist", "-msimdist")
    return os.path.basename(program).lower() in ("simdist", "simdist.exe", "simdist-script.py")
