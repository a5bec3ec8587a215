"""``simdist doctor --gpu``: run each GPU check in a process of its own, and write one file for a bug report."""

from __future__ import annotations

import json
import multiprocessing
import time
import traceback
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from simdist._src.base.errors import RunError
from simdist._src.base.machine.parent_death import die_with_parent

if TYPE_CHECKING:
    from simdist._src.frontend.checks.gpu_checks import Finding

#: A check that takes longer counts as hung. Each should take under a minute.
CHECK_SECONDS = 300


def report_checks(checks: Mapping[str, Callable[[], Finding]], installation: Mapping[str, Any]) -> dict[str, Any]:
    """Run all ``checks``, print a line for each, and write the results to a new file in the working directory.

    Raises:
        RunError: after all checks have run, if one has failed.
    """
    path = Path(time.strftime("simdist-gpu-%Y%m%d-%H%M%S.json"))
    results: dict[str, Any] = {}
    report = {"installation": installation, "checks": results}
    for title, check in checks.items():
        start = time.monotonic()
        result = _run_in_new_process(check)
        results[title] = {**result, "seconds": time.monotonic() - start}
        print(f"{title:<24}{result['text']}{'' if result['passed'] else ' (!)'}", flush=True)
        path.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")  # a later check may hang the machine
    if failed := [title for title, result in results.items() if not result["passed"]]:
        raise RunError(f"these GPU checks failed: {', '.join(failed)}. Please attach {path} to a bug report")
    print(f"GPU report: {path}")
    return results


def _run_in_new_process(check: Callable[[], Finding]) -> dict[str, Any]:
    """Return the result of a check. A CUDA error makes its process unusable, and some end it."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_send_result, args=(theirs,))
    with theirs:
        process.start()
    with ours:
        try:
            ours.send(check)  # as an argument, it would import torch before the process is tied to this one
            if not ours.poll(CHECK_SECONDS):
                return {"passed": False, "text": f"no result after {CHECK_SECONDS} s"}
            result: dict[str, Any] = ours.recv()
            process.join(CHECK_SECONDS)
            return result
        except EOFError, ConnectionError:
            process.join()
            return {"passed": False, "text": f"the process ended with status {process.exitcode}"}
        finally:
            process.kill()
            process.join()


def _send_result(connection: Connection) -> None:
    die_with_parent()
    try:
        check = connection.recv()
        connection.send({"passed": True, **check()._asdict()})
    except Exception as error:  # every failure belongs in the report
        text = f"{type(error).__name__}: {error}".partition("\n")[0]
        connection.send({"passed": False, "text": text, "traceback": traceback.format_exc()})
