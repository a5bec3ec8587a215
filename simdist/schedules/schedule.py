"""When workers talk: a schedule is a worker's outermost loop, and its settings."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, ClassVar

from simdist.compat.members import translate_lockstep
from simdist.errors import InputError
from simdist.registry import Registry
from simdist.settings import Settings

if TYPE_CHECKING:
    from simdist.parallelism.job import Job
    from simdist.program import MeshShape
    from simdist.program.program import Program


class Schedule(Settings, ABC):
    """Settings of a worker's outermost loop.

    Two facts about its program decide what can be done with a run:

    ============================ ======== ============= ===========================
    .                            uniform  timeless only neither
    ============================ ======== ============= ===========================
    carried out                  in waves in any order  in the order of time
    stacked                      yes      no            no
    planned                      from one from each     no
    overlapped, by a profile     yes      yes           no
    re-timed                     yes      yes           no: it would learn otherwise
    saved and resumed            yes      yes           yes, with its network
    ============================ ======== ============= ===========================
    """

    name: str

    #: all workers ask for the same things in the same order
    uniform: ClassVar[bool] = True
    #: no value depends on simulated time: every receive names whose message it takes, and its tag
    timeless: ClassVar[bool] = True
    #: False if the program keeps state outside its state value: it gets no checkpoints and restarts from step 1
    resumable: ClassVar[bool] = True
    #: deprecated: sets the three flags above at once
    lockstep: ClassVar[bool] = True

    #: True when gradients are averaged over the axes of the mesh, where they may be compressed
    compresses: ClassVar[bool] = False
    #: what the schedule's training pass can do beyond a plain forward and backward pass: scenario keys, and ``buffers``
    trains: ClassVar[frozenset[str]] = frozenset()

    #: whether replicas hold different parameters between their meetings, so that each may be judged
    differs: ClassVar[bool] = False

    #: what the ``train_loss`` of the last step is, in words for ``summary.json`` and the closing table
    train_loss_is: ClassVar[str] = "mean over all workers of the last step's batches, before that step's update"

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        translate_lockstep(cls)
        if cls.uniform and not cls.timeless:
            raise InputError(
                f"{cls.__name__}: got timeless = False beside uniform = True; expected uniform = False as well, as "
                "workers that take what arrives first do not all ask for the same"
            )

    @property
    def cycle(self) -> int:
        """Steps after which workers ask for the same again: as many as a plan must look at."""
        return 1

    def cycle_on(self, mesh: MeshShape) -> int:
        """Return the same on a mesh, where it takes longer until everybody talks to the same workers again."""
        return self.cycle

    def kind(self, step: int) -> Hashable:
        """Return what decides a step's requests beside the state: a plan looks once at steps of one kind.

        The step's number, unless the schedule knows better. Validations and diagnostics need no mention.
        """
        return step

    def averages(self, axis: str, job: Job) -> Job:
        """Return the job whose gradients are averaged over an axis of the mesh: its rule gets their mean."""
        return job

    @abstractmethod
    def program(self, job: Job) -> Program:
        """Return what every worker runs.

        Raises:
            InputError: when the schedule does not fit the job's mesh.
        """


schedules: Registry[type[Schedule]] = Registry("schedule")
