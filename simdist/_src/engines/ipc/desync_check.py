"""Detection of processes that issue mismatched collectives, using a short header on each message.

The processes of a synchronous run know each other's tensor shapes, so messages carry no other metadata. If their
programs diverged, they would deadlock or misinterpret tensors. Each message therefore starts with a :class:`WaveHeader`
that the receiver checks.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from simdist._src.base.errors import ProgramError

_HEADER = struct.Struct("<iiI")

#: Size of an encoded header in bytes.
HEADER_BYTES = _HEADER.size

#: Wave index that marks the end of a step.
END_OF_STEP = -1
LOCKSTEP_REMEDY = (
    "Expected one sequence of requests for all workers; for workers that differ, set engine.lockstep=false, or declare "
    "uniform = False in the schedule"
)


@dataclass(frozen=True)
class WaveHeader:
    """A message header that identifies the sending process's position in the training program.

    Attributes:
        step: The current step.
        wave: Index, within the step, of the current set of requests issued together, or END_OF_STEP.
        asked: A description of each request in that set, identical on all workers.
    """

    step: int
    wave: int
    asked: Sequence[str] = ()

    def to_bytes(self) -> bytes:
        """Serialize the header to HEADER_BYTES bytes, reducing the request descriptions to a checksum."""
        return _HEADER.pack(self.step, self.wave, zlib.crc32("\n".join(self.asked).encode()))

    def check_matches(self, theirs: bytes, workers: range, others: range) -> None:
        """Check that another process's header matches this one.

        Args:
            theirs: The other process's encoded header.
            workers: This process's workers, for the error message.
            others: The other process's workers, for the error message.

        Raises:
            ProgramError: If the processes are at different points in the program.
        """
        if theirs == self.to_bytes():
            return
        step, wave, _ = _HEADER.unpack(theirs)
        if (step, wave) == (self.step, self.wave):
            remote = "requested something else at that point"
        elif wave == END_OF_STEP:
            remote = f"ended step {step}"
        else:
            remote = f"reached request {wave + 1} of step {step}"
        local = f"ended step {self.step}"
        if self.wave != END_OF_STEP:
            local = f"issued [{'; '.join(self.asked)}] as request {self.wave + 1} of step {self.step}"
        raise ProgramError(
            f"workers of a lockstep program must issue the same requests: {_named(workers)} {local}, while "
            f"{_named(others)} {remote}. {LOCKSTEP_REMEDY}"
        )


def _named(workers: range) -> str:
    return f"workers {workers[0]} to {workers[-1]}" if len(workers) > 1 else f"worker {workers[0]}"
