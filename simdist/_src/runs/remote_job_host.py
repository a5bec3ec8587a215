"""A run's model and data on a cluster's node, so that the driver needs neither their memory nor their libraries."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.engines.checkpoint_state import SerializedBlock
from simdist._src.engines.engine import Engine, peak_rss_bytes
from simdist._src.engines.event.engine import EventEngine
from simdist._src.engines.ray.engine import ActorEngine, ActorSetup, add_parameters
from simdist._src.engines.ray.remote_object import RemoteObject, load_object, store_object
from simdist._src.engines.ray.runtime_env import format_node_name
from simdist._src.engines.settings import EngineSettings
from simdist._src.runs.builders import build_ray_engine, build_ray_event_engine, plan_actor_memory, should_stack
from simdist._src.runs.final_model import FinalModel, LocalFinalModel, ModelOutline
from simdist._src.runs.input_consistency import DriverInputs
from simdist._src.runs.job_host import JobHost, JobOutline, LocalJobHost
from simdist._src.runs.preparation import prepare_run
from simdist._src.runs.resharding import ConvertedStates, convert_states, needs_conversion
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.start_state import check_libraries, pin_commits
from simdist._src.runs.storage.checkpoints import Checkpoint, RunHistory
from simdist._src.runs.storage.operation_log import ProgramFile
from simdist._src.runs.streaming_choice import Capacities
from simdist._src.runs.user_state import get_store_name
from simdist._src.training.schedules import Job
from simdist._src.worker.program.mapped_tensors import is_mapped, keep_releasing_pages, map_to_file

P = ParamSpec("P")
T = TypeVar("T")

_MEMORY_ADVICE = "with engine.driver_builds=true, this machine holds that copy instead"


class _NodeJob:
    """The job in the actor, and the final model as it arrives. Raises InputError if the node differs from the driver.

    Args:
        inputs: with a ``start`` if the job was built before, and must be the same again.
        is_padded: whether its stacks were padded.
    """

    def __init__(self, inputs: DriverInputs, is_padded: bool = False) -> None:
        self._config = inputs.config
        try:
            with inputs.explain_errors():
                scenario = pin_commits(inputs.load_scenario())  # the driver may have no access to huggingface.co
                inputs.install_tensors(scenario)
                inputs.check(scenario, None)
                job, _ = prepare_run(scenario)
                replace(inputs, inputs={}).check(scenario, job.task, lambda: prepare_run(scenario)[0].task)
        except InputError as error:
            raise error.with_message(self._config.restore_paths(str(error))) from error
        self.host = LocalJobHost(scenario, job, format_node_name())
        if is_padded:
            self.host.pad_stacks()
        self.drop_model()

    def describe(self) -> tuple[JobOutline, str]:
        """Return the outline with the driver's paths, and the name under which actors share an offloaded model."""
        outline = self.host.outline
        notes = tuple(self._config.restore_paths(outline.notes))
        model = self._config.restore_paths(outline.model)
        return replace(outline, notes=notes, model=model), get_store_name(self.host.job.task)

    def call(self, function: Callable[..., T], args: Sequence[Any], kwargs: Mapping[str, Any]) -> T:
        return function(self.host.scenario, self.host.job, *args, **kwargs)

    def pad_stacks(self) -> None:
        self.host.pad_stacks()

    def adopt_engine(self, engine: EngineSettings) -> None:
        self.host.adopt_engine(self.host.scenario.model_copy(update={"engine": engine}))

    def drop_model(self) -> None:
        self.model = LocalFinalModel(self.host.job.task, {})

    def add_part(self, part: Mapping[str, Tensor]) -> None:
        add_parameters(self.model.values, part)

    @keep_releasing_pages()
    def describe_model(self) -> ModelOutline:
        return self.model.outline

    @keep_releasing_pages()
    def write_model(self, folder: Path, is_complete: bool) -> list[str]:
        return self.model.write(folder, is_complete=is_complete)

    def list_entries(self) -> list[str]:
        """Return the names in the final model's state dict."""
        self._entries = self.model.read_state()
        return [*self._entries]

    def read_entry(self, name: str) -> tuple[Any, bool]:
        """Return one of those entries, and whether it is mapped to a file to save memory."""
        value = self._entries[name]
        return (value.clone(), is_mapped(value)) if isinstance(value, Tensor) else (value, False)


class RemoteJobHost(JobHost):
    """A job in an actor of the cluster at ``address``. Call :meth:`open` first, and :meth:`close` in any case."""

    def __init__(self, scenario: Scenario, address: str) -> None:
        self.scenario = scenario
        self._inputs = DriverInputs.for_cluster(scenario)
        make = partial(_NodeJob, self._inputs)
        self._node = RemoteObject(make, "the model", address, scenario.engine.device, _MEMORY_ADVICE)

    def open(self) -> None:
        """Have a node build the job. Raise InputError if it cannot, or if it differs from this machine."""
        self.outline, store_name = self._node.call(_NodeJob.describe)
        start = self.outline.start
        check_libraries((start.place, start.libraries), "the driver")
        # Other processes compare what they build with this one, which was compared with the driver's files.
        self._inputs = replace(
            self._inputs,
            inputs={},
            data=self.outline.data_hash,
            start=start,
            commits=start.commits,
            store_name=store_name,
        )
        self._node.make = partial(_NodeJob, self._inputs)

    def close(self) -> None:
        """Release the node's memory, and disconnect from the cluster."""
        self._node.close()

    def call(self, function: Callable[Concatenate[Scenario, Job, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._node.call(_NodeJob.call, function, args, kwargs)
        return result

    def measure_remote_memory(self) -> int:
        return self._node.call(lambda job: peak_rss_bytes())

    def adopt_engine(self, scenario: Scenario) -> None:
        """Replace the scenario by one that has the automatic settings of ``engine`` resolved."""
        self.scenario = scenario
        self._node.call(_NodeJob.adopt_engine, scenario.engine)
        self._inputs = replace(self._inputs, engine=scenario.engine)
        self._node.make = partial(_NodeJob, self._inputs)

    def pad_stacks(self) -> None:
        self._node.call(_NodeJob.pad_stacks)
        self._node.make = partial(_NodeJob, self._inputs, is_padded=True)
        self.outline = replace(self.outline, pads_stacks=True)

    def build_engine(self, ray_address: str | None, squeeze: bool, checkpoint: Checkpoint | None) -> Engine:
        def plan(blocks: list[range], capacities: Capacities) -> tuple[ActorSetup, str | None]:
            return self.call(plan_actor_memory, blocks, capacities)

        pads_stacks = self.outline.pads_stacks
        stacked = should_stack(self.scenario, self.outline.scales_loss, checkpoint)
        return build_ray_engine(
            self.scenario, self._inputs, pads_stacks, stacked, plan, ray_address, squeeze, checkpoint
        )

    def build_event_engine(self, ray_address: str | None, squeeze: bool) -> EventEngine:
        return build_ray_event_engine(self.scenario, self._inputs, self.outline.pads_stacks, ray_address, squeeze)

    def convert_states(self, checkpoint: Checkpoint, engine: Engine) -> ConvertedStates:
        manifest = replace(checkpoint, blocks=[], recorded=RunHistory([], [], ProgramFile()))
        if not self.call(needs_conversion, manifest):
            return ConvertedStates([SerializedBlock(*block) for block in checkpoint.blocks])
        # This process holds one block at a time.
        saved = [(workers, store_object(bytes(data))) for workers, data in checkpoint.blocks]
        initial = [(workers, store_object(data)) for workers, data in engine.save()]
        return self.call(_convert_stored_states, replace(manifest, blocks=saved), _StoredStates(initial))

    def collect_model(self, engine: Engine | EventEngine) -> FinalModel | None:
        assert isinstance(engine, ActorEngine)
        self._node.call(_NodeJob.drop_model)
        model = None
        for reference in engine.store_parameters():
            self._node.call_existing(_NodeJob.add_part, reference)  # Ray passes the value, directly between the nodes
            model = _RemoteFinalModel(self._node)
        return model


@dataclass(frozen=True)
class _StoredStates:
    """The blocks that an engine has saved, in Ray's object store."""

    blocks: Sequence[tuple[range, Any]]

    def save(self) -> Iterator[SerializedBlock]:
        return (SerializedBlock(workers, load_object(reference)) for workers, reference in self.blocks)


def _convert_stored_states(
    scenario: Scenario, job: Job, checkpoint: Checkpoint, initial: _StoredStates
) -> ConvertedStates:
    loaded = replace(checkpoint, blocks=[*_StoredStates(checkpoint.blocks).save()])
    states = convert_states(scenario, job, loaded, initial)
    return replace(states, parts=[SerializedBlock(workers, store_object(data)) for workers, data in states.parts])


class _RemoteFinalModel(FinalModel):
    """The final model on the node. Its files pass through this process in chunks."""

    def __init__(self, node: RemoteObject[_NodeJob]) -> None:
        self._node = node

    @cached_property
    def outline(self) -> ModelOutline:
        return self._node.call_existing(_NodeJob.describe_model)

    def write(self, folder: Path, *, is_complete: bool) -> list[str]:
        return self._node.fill(folder, _NodeJob.write_model, is_complete)

    def read_state(self) -> dict[str, Any]:
        return {name: self._read(name) for name in self._node.call_existing(_NodeJob.list_entries)}

    def _read(self, name: str) -> Any:
        value, was_mapped = self._node.call_existing(_NodeJob.read_entry, name)
        return map_to_file(value) if was_mapped else value
