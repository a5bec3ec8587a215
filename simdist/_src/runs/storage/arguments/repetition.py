"""Keeping a launch's masked values in the private store, and giving them back to the same command."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from typing import Protocol

from simdist._src.base.errors import InputError
from simdist._src.base.url_redaction import MASK, redact, restore_data
from simdist._src.runs.storage.arguments.credentials import lacks_credentials
from simdist._src.runs.storage.arguments.masking import REFERENCE, mask_arguments
from simdist._src.runs.storage.arguments.parsing import parse_arguments
from simdist._src.runs.storage.arguments.store import get_store_folder, has_entry, load_entry, save_entry
from simdist._src.runs.storage.launched_scripts import format_words


class Command(Protocol):
    """The settings of a launch that decide who receives its arguments."""

    @property
    def script(self) -> str: ...
    @property
    def module(self) -> bool: ...
    @property
    def directory(self) -> str: ...
    @property
    def args(self) -> Sequence[str]: ...


def store_arguments(command: Command, log: Callable[[str], None]) -> list[str]:
    """Return the arguments of a launch as they may be shared, and keep the masked values for its repetition.

    Raises:
        InputError: if an argument is itself a reference, as when it was copied from a report.
    """
    if copied := next(filter(REFERENCE.fullmatch, command.args), None):
        raise InputError(f"launch.args: got {copied!r}, which is the mask of a value; expected the value itself")
    masked, values = mask_arguments(command.args, command.directory)
    try:
        for value in values:
            save_entry(value)
        if values:
            save_entry(_serialize(command, masked), "command")
    except OSError as error:
        log(
            f"could not keep the masked arguments in {get_store_folder()} ({error.strerror or error}), so repeating "
            "this launch will ask for them; XDG_STATE_HOME selects another folder"
        )
    return masked


def restore_arguments(args: Sequence[str], saved: Command, is_trusted: bool) -> list[str]:
    """Return ``args`` with the stored value of each reference.

    A run folder is untrusted. If it could change the script or any argument, it could send a value elsewhere.

    Args:
        args: the arguments of ``saved``, after the user's overrides.
        saved: the command as the folder or file has it. Its references are restored if this user has launched it.
        is_trusted: whether to restore the references of any command.

    Raises:
        InputError: if a value is not in the store, or if it may not be passed to this command.
    """
    was_launched = has_entry(_serialize(saved, saved.args), "command")
    restored = list(args)
    withheld = False
    for index, word in enumerate(args):
        if (reference := REFERENCE.fullmatch(word)) and (value := load_entry(reference["digest"])) is not None:
            if is_trusted or (was_launched and word in saved.args):
                restored[index] = reference["prefix"] + restore_data(value)
            else:
                withheld = True
    missing = [
        index
        for index, (_, value, name) in enumerate(parse_arguments(restored))
        if REFERENCE.fullmatch(restored[index]) or lacks_credentials(value, name)
    ]
    if not missing:
        return restored
    shown, _ = mask_arguments(args, saved.directory)
    # The option before a value is what tells the user which one it is.
    starts = [
        index - (index > 0 and shown[index].startswith(MASK) and shown[index - 1][:1] == "-") for index in missing
    ]
    named = "; ".join(format_words(shown[start : index + 1]) for start, index in zip(starts, missing, strict=True))
    overrides = " ".join(f"""--set 'launch.args.{index}="VALUE"'""" for index in missing)
    reason = "this machine does not have"
    if withheld:
        reason = "you stored for another command, so only --trust passes them to this one"
    raise InputError(
        f"launch.args: got {named}, with masked values that {reason}; expected each masked argument again, in full: "
        f"{overrides}"
    )


def _serialize(command: Command, masked: Sequence[str]) -> str:
    # Loading a folder has already filled in the URLs that SIMDIST_URLS lists.
    return json.dumps([os.path.abspath(command.directory), command.module, command.script, *map(redact, masked)])
