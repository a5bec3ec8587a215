"""torchrun's command line, which ``simdist launch`` accepts so that a documented command runs unchanged."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from typer.core import TyperCommand

from simdist._src.base.errors import InputError
from simdist._src.base.machine.terminal import print_notice

#: Options with a value that configure torchrun's rendezvous, restarts and logs, none of which a launch has.
_AGENT_OPTIONS = (
    *("--rdzv-backend", "--rdzv-endpoint", "--rdzv-id", "--rdzv-conf"),
    *("--node-rank", "--master-addr", "--master-port", "--local-addr", "--role"),
    *("--max-restarts", "--monitor-interval", "--start-method", "--signals-to-handle", "--shutdown-timeout"),
    *("--log-dir", "--redirects", "-r", "--tee", "-t", "--local-ranks-filter", "--logs-specs", "--event-log-handler"),
    *("--duplicate-stdout-filters", "--duplicate-stderr-filters", "--numa-binding"),
    *("--log-line-prefix-template", "--exit-barrier-timeout"),
)
_AGENT_FLAGS = ("--run-path", "--virtual-local-rank")
#: torchrun's options that the command declares itself.
_DECLARED = ("--nnodes", "--nproc-per-node", "--standalone", "--module", "--no-python")
#: The values of ``--nproc-per-node`` that ask for one rank per device.
PER_DEVICE = ("auto", "gpu", "cpu", "xpu")


class TorchrunCommand(TyperCommand):
    """A command that takes torchrun's options, in all their spellings, before its script."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        own = {name: not getattr(param, "is_flag", False) for param in self.get_params(ctx) for name in param.opts}
        rest = list(args)
        kept: list[str] = []
        unused = []
        while rest and rest[0].startswith("-") and rest[0] != "--":
            name, equals, value = re.sub(r"^(-[rt])(?=\d)", r"\1=", rest.pop(0)).partition("=")
            name = name if name in own else _complete_name(name)
            words = [name + equals + value]
            if rest and not equals and own.get(name, name in _AGENT_OPTIONS):
                words.append(rest.pop(0))
            if name in (*_AGENT_OPTIONS, *_AGENT_FLAGS):
                unused.append(name)
            else:
                kept += words
        if rest[1:2] == ["--"]:  # torchrun removes the separator only right after the script
            del rest[1]
        if unused:
            print_notice(f"simdist starts the ranks of all nodes itself, and does not use {', '.join(unused)}")
        return super().parse_args(ctx, [*kept, *rest])


def _complete_name(name: str) -> str:
    """Return torchrun's option that ``name`` abbreviates or spells with underscores, or else ``name``."""
    matches = [
        option for option in (*_AGENT_OPTIONS, *_AGENT_FLAGS, *_DECLARED) if option.startswith(name.replace("_", "-"))
    ]
    return matches[0] if len(matches) == 1 else name


def parse_nodes(text: str | None, standalone: bool) -> int | None:
    """Return the value of ``--nnodes``. An elastic job, ``MIN:MAX``, runs at its full size.

    Raises:
        InputError: if it is neither a count nor a range, or contradicts ``--standalone``.
    """
    if text is None:
        return None
    match = re.fullmatch(r"(?:(\d{1,9}):)?(\d{1,9})", text.strip())
    if not match or not 1 <= int(match[1] or 1) <= int(match[2]):
        raise InputError(f"--nnodes: got {text!r}; expected a positive integer, or MIN:MAX")
    nodes = int(match[2])
    if standalone and nodes > 1:
        raise InputError(f"--standalone: got it with --nnodes {text}; expected one node")
    return nodes


def parse_ranks_per_node(text: str | None) -> int | None:
    """Return the value of ``--nproc-per-node`` if it is a number; raise InputError if torchrun would reject it."""
    if text is None or text in PER_DEVICE:
        return None
    if not re.fullmatch(r"0*[1-9]\d{0,8}", text.strip()):
        raise InputError(f"--nproc-per-node: got {text!r}; expected a positive integer, or {', '.join(PER_DEVICE)}")
    return int(text)


class Program(NamedTuple):
    """A Python file or module, and its arguments."""

    script: str
    args: Sequence[str]
    module: bool = False


def find_python_program(command: Program) -> Program:
    """Return what the command of ``--no-python`` runs: the script after ``python``, or an executable in Python.

    Raises:
        InputError: if it is any other program, whose communication a launch could not see.
    """
    if command.module:
        raise InputError("--no-python: got it with --module; expected only one of them")
    if re.fullmatch(r"python[\d.]*", Path(command.script).name):
        words = list(command.args)
        flags = []
        while words and words[0].startswith("-"):
            flags.append(words.pop(0))
        if words and {"-u", "-m"}.issuperset(flags):
            return Program(words[0], words[1:], "-m" in flags)
    path = shutil.which(command.script) or command.script
    with suppress(OSError), open(path, "rb") as file:
        if re.match(rb"#!.*python", file.readline(1024)):
            return Program(path, command.args)
    raise InputError(
        f"--no-python: got {command.script!r}; expected a script in Python, `python FILE` or `python -m MODULE`"
    )
