"""The ``simdist`` command in a namespace. The test bed sets torchrun's variables, and expects a last line of JSON."""

import sys

from simdist._src.frontend.commands.cli import app

if __name__ == "__main__":
    if status := app(standalone_mode=False):
        sys.exit(status)
    print("null")
