"""Gathering one unit at a time changes no bit and no recorded operation, and no worker holds the whole model."""

import gc
import threading
import weakref
from dataclasses import replace

import pytest
import torch

import simdist
from simdist._src.base.errors import Diverged, RunError
from simdist._src.engines.engine import LocalEngine
from simdist._src.models.paging import StreamingError
from simdist._src.runs import streaming_choice
from simdist._src.runs.builders import build_job, build_program, build_task, build_wiring
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.storage.recorder import params_sha256
from simdist._src.runs.streaming_choice import enable_streaming, explain_whole_model
from simdist._src.runs.user_state import get_store_name, preserve_user_state
from simdist._src.training.parallelism.layout import Layout
from simdist._src.training.parallelism.streaming import UnitStream
from simdist._src.worker.program.program import ProgramWrapper
from simdist.program import together
from tests.models.architectures import ARCHITECTURES
from tests.training.parallelism import streamed_models
from tests.training.schedules.test_invariants import CASES as SCHEDULES
from tests.training.schedules.test_invariants import configure

DECODER = {"name": "decoder", "width": 8, "depth": 3, "heads": 2, "hidden": 12, "vocabulary": 256, "context": 4}
DECODER |= {"batch": 1, "validation_batches": 3}
HSDP = {"mesh": {"replicas": 2, "shards": 2}}
INT8 = {"wire": {"params": "int8", "grads": "int8"}}
BFLOAT16 = {"precision": {"param_dtype": "bfloat16", "reduce_dtype": "float32"}}
SETTINGS = {
    "orth_dion": HSDP | {"optimizer": {"name": "orth_dion", "lr": 0.01, "rank": 2}},
    "int8": INT8,
    "bfloat16": BFLOAT16,
    "float16": {"steps": 4, "precision": {"param_dtype": "float16", "reduce_dtype": "float16"}},
    "tied": {"workload": DECODER | {"tied": True, "positions": "learned", "biases": True}, "mesh": {"shards": 3}},
    "experts": {"workload": DECODER | {"experts": 3, "active_experts": 1}},
    "byte_gpt": {"workload": {"name": "byte_gpt", "width": 8, "depth": 2, "heads": 2, "context": 4, "batch": 1}},
    "feedback": HSDP
    | {"compression": {"replicas": {"name": "error_feedback", "codec": "sign"}}, "clip_grad_norm": 0.5},
    "sam": {"optimizer": {"name": "sam", "lr": 0.01, "base": {"name": "adamw"}}},
    "accumulate": HSDP | {"accumulate": 2, "accumulate_sync": "shards"},
    "resident": {"mesh": {"shards": 2, "reshard_after_forward": False}, "wire": {"vectors": "bf16"}},
    "secondary": INT8 | {"mesh": {"shards": 4, "reshard_after_forward": 2}},
    "diloco": HSDP | {"schedule": {"name": "diloco", "every": 2}, "evaluation": {"of": "both", "every": 1}},
    "ema": {"evaluation": {"ema": 0.5}},
}


def make_scenario(streaming, **settings):
    """Return a scenario whose task is built as in a Ray actor."""
    engine = {"name": "ray", "workers_per_actor": 1, "streaming": streaming}
    base = {"steps": 2, "workload": DECODER, "mesh": {"shards": 2}, "optimizer": {"name": "adamw", "lr": 0.01}}
    return Scenario.from_dict(base | {"engine": engine} | settings)


def select_streaming(scenario, job, workers):
    return job if explain_whole_model(scenario, job, workers) else enable_streaming(scenario, job)


def describe_module(name, **more):
    module = streamed_models
    functions = {"model": getattr(module, name), "loss": module.loss, "dataset": module.data}
    return {"name": "module", **functions, "batch": 2, "validation_batches": 1, **more}


class OwnPrograms(ProgramWrapper):
    """Gives each worker its own module, as Ray actors with one worker have."""

    def __init__(self, programs):
        self.programs = programs

    def _enter(self, worker):
        return self.programs[worker.index % len(self.programs)], worker

    async def parameters(self, worker, state):
        return await self._enter(worker)[0].parameters(worker, state)


def make_job(scenario, **options):
    return select_streaming(scenario, build_job(scenario, build_task(scenario, **options)), 1)


@preserve_user_state()
def make_engine(scenario, wrap=lambda program: program):
    jobs = [make_job(scenario)]
    if jobs[0].streams and jobs[0].task.shares_module:
        store_name = get_store_name(jobs[0].task)
        jobs += [make_job(scenario, hosts_workers=True, store_name=store_name) for _ in range(1, scenario.workers)]
    assert jobs[0].streams == scenario.engine.streaming
    program = wrap(OwnPrograms([build_program(scenario, job) for job in jobs]))
    return LocalEngine.inline(program, scenario.mesh.shape, build_wiring(scenario), scenario.seed)


def train(streaming, wrap=lambda program: program, **settings):
    scenario = make_scenario(streaming, **settings)
    with make_engine(scenario, wrap) as engine:
        return list(engine.steps(1, scenario.steps)), params_sha256(engine.parameters())


@pytest.mark.slow
@pytest.mark.cover(2)
@pytest.mark.parametrize("name", SETTINGS)
def test_a_streamed_decoder_gives_the_same_bits_and_operations(name):
    assert train(True, **SETTINGS[name]) == train(False, **SETTINGS[name])


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("Penalized", INT8),
        ("Routed", INT8 | {"steps": 4}),
        ("Encoder", {}),
        ("Frozen", {}),
        ("SelfTaught", {}),
        ("Selective", {}),
        ("Convolutional", {}),
        *(pytest.param(name, {}, marks=pytest.mark.slow) for name in ("Tied", "Looped", "Recurrent")),
        *(pytest.param(name, INT8, marks=pytest.mark.slow) for name in ("Checkpointed", "Reentrant")),
        pytest.param("Convolutional", BFLOAT16, marks=pytest.mark.slow),
    ],
)
def test_a_streamed_module_gives_the_same_bits_and_operations(name, settings):
    settings = settings | {"workload": describe_module(name)}
    assert train(True, **settings) == train(False, **settings)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "line"), [("Plain", "one unit at a time"), ("Aliased", "'head.weight'")])
def test_actors_try_a_module_that_only_they_lack_the_memory_for(name, line, monkeypatch, capsys, tmp_path, warm_actors):
    monkeypatch.setattr(streaming_choice, "_explain_default", lambda *_: None)
    run = simdist.run(make_scenario(None, workload=describe_module(name)), tmp_path / "run", progress=False)
    assert capsys.readouterr().err.count(line) == 1
    assert run.summary["params_sha256"] == train(False, workload=describe_module(name))[1]


@pytest.mark.slow
def test_actors_that_read_an_unloaded_parameter_name_the_setting(tmp_path, warm_actors):
    with pytest.raises(Diverged, match=r"engine\.streaming=false"):
        simdist.run(
            make_scenario(True, workload=describe_module("LateHooks"), steps=5), tmp_path / "run", progress=False
        )


@pytest.mark.slow
def test_a_split_weight_is_streamed():
    workload = describe_module("Plain", split={"blocks.*.0.weight": 3})
    assert train(True, workload=workload) == train(False, workload=workload)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize(("name", "lora"), [("llama", 2), *((name, None) for name in ARCHITECTURES)])
def test_a_streamed_transformers_model_gives_the_same_bits_and_operations(name, lora, monkeypatch):
    def resume(stream):
        """Give each worker its own global generator, as it has in its own actor."""
        with torch.random.fork_rng():
            torch.set_rng_state(getattr(stream, "rng_state", torch.get_rng_state()))
            original(stream)
            stream.rng_state = torch.get_rng_state()

    original = UnitStream._resume
    monkeypatch.setattr(UnitStream, "_resume", resume)
    workload = {"name": "transformers", "model": name, "config": ARCHITECTURES[name].config, "lora": lora}
    workload |= {"context": 8, "batch": 1, "validation_batches": 1}
    assert train(True, workload=workload) == train(False, workload=workload)


@pytest.mark.slow
@pytest.mark.cover(1)
@pytest.mark.parametrize("name", [name for name in SCHEDULES if configure(name).lockstep])
def test_every_lockstep_schedule_gives_the_same_bits_and_operations(name):
    settings = configure(name, workload=DECODER | {"depth": 2}, steps=4).to_dict()
    del settings["engine"]
    assert train(True, **settings) == train(False, **settings)


@pytest.mark.slow
def test_actors_that_stream_and_resume_a_module_with_dropout_equal_one_process(tmp_path, warm_actors):
    settings = {"workload": describe_module("Dropped"), "checkpoint": {"every": 2}}
    expected = simdist.run(make_scenario(False, **settings, steps=4, engine={}), tmp_path / "inline", progress=False)
    simdist.run(make_scenario(True, **settings), tmp_path / "ray", progress=False)
    found = simdist.resume(tmp_path / "ray", steps=4, progress=False)
    for key in ("params_sha256", "ledger_sha256", "final_val_loss", "simulated_seconds"):
        assert found.summary[key] == expected.summary[key]
    torch.testing.assert_close(
        dict(simdist.load(tmp_path / "ray").parameters), dict(expected.parameters), rtol=0, atol=0
    )


@pytest.mark.slow
@pytest.mark.parametrize("workload", [DECODER, describe_module("Plain")], ids=["decoder", "module"])
def test_a_process_holds_the_parameters_and_gradients_of_one_block(monkeypatch, workload):
    alive = weakref.WeakKeyDictionary()
    counts = []

    def note(values):
        alive.update({x.untyped_storage(): name.split(".")[1] for name, x in values.items() if "blocks" in name})
        counts.append(len(set(alive.values())))
        return values

    async def gather(*arguments):
        return note(await original_gather(*arguments))

    async def take_gradients(stream, unit):
        note(stream._gradients)
        note(dict(stream._pager._params[key] for key in stream._pager._loaded))
        return await original_take(stream, unit)

    original_gather = Layout.gather
    original_take = UnitStream.take_gradients
    monkeypatch.setattr(Layout, "gather", gather)
    monkeypatch.setattr(UnitStream, "take_gradients", take_gradients)
    scenario = make_scenario(True, workload=workload)
    with make_engine(scenario) as engine:
        list(engine.steps(1, scenario.steps))
        assert max(counts) == 1
        assert all(len(part[0]) <= 1 for part in engine._block.iter_parameters())


@pytest.mark.slow
def test_passes_that_run_beside_other_transfers_keep_their_operations():
    class Overlapping(ProgramWrapper):
        def __init__(self, program):
            self._program = program

        async def step(self, worker, state, step):
            async def send():
                for _ in range(20):
                    await worker.labelled("outer_sync", "x", "grads").mesh.shards.sum(torch.ones(1))

            return (await together(self._program.step(worker, state, step), send()))[0]

        async def parameters(self, worker, state):
            return await self._program.parameters(worker, state)

    def run(streaming):
        scenario = make_scenario(streaming)
        program = Overlapping(build_program(scenario, replace(make_job(scenario), evaluates_shards=False)))
        with LocalEngine.inline(program, scenario.mesh.shape, build_wiring(scenario), 0) as engine:
            return list(engine.steps(1, 2))

    assert run(True) == run(False)


@pytest.mark.slow
@pytest.mark.cover(4)
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("Clamped", "'head.bias'"),
        ("Rescaling", "modifies its parameter 'head.weight'"),
        ("Aliased", "view of its parameter 'head.weight'"),
        ("Caching", "view of its parameter 'head.weight'"),
        ("ReentrantLoop", "several backward passes"),
        ("Functional", "in Functional.run_blocks"),
        ("OwnHooks", "changes the loss or gradient"),
    ],
)
def test_a_module_that_cannot_be_paged_is_built_whole(name, reason):
    scenario = make_scenario(True, workload=describe_module(name))
    job = build_job(scenario, build_task(scenario))
    assert reason in explain_whole_model(scenario, job, 1)
    expected = build_task(make_scenario(False, workload=describe_module(name)))
    assert job.task.units == expected.units
    assert params_sha256(job.task.initial()) == params_sha256(expected.initial())


def test_an_offloaded_module_can_still_train_whole():
    settings = {"workload": describe_module("Convolutional")}
    scenario = make_scenario(True, **settings)
    program = build_program(scenario, build_job(scenario, build_task(scenario)))
    with LocalEngine.inline(program, scenario.mesh.shape, build_wiring(scenario), 0) as engine:
        assert (list(engine.steps(1, 2)), params_sha256(engine.parameters())) == train(False, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError("from the model"), RunError("from the model")])
def test_an_error_in_one_workers_pass_is_raised_and_ends_all_threads(monkeypatch, error):
    calls = iter(range(10))

    def fail(*arguments):
        if next(calls) == 3:
            raise type(error)(*error.args)
        return original(*arguments)

    before = set(threading.enumerate())
    with make_engine(make_scenario(True)) as engine:
        original = simdist._src.models.decoder.DecoderTask._apply_block
        monkeypatch.setattr(simdist._src.models.decoder.DecoderTask, "_apply_block", fail)
        with pytest.raises(RunError, match="from the model"):
            next(engine.steps(1, 1))
    del engine
    while gc.collect():  # freeing an autograd graph makes further garbage
        pass
    for thread in set(threading.enumerate()) - before:
        thread.join(10)
        assert not thread.is_alive()


def test_each_worker_keeps_its_thread(monkeypatch):
    threads = set()

    def fetch(stream, name):
        threads.add(threading.current_thread())
        return original(stream, name)

    original = UnitStream._fetch
    monkeypatch.setattr(UnitStream, "_fetch", fetch)
    train(True)
    assert len(threads) == 2


@pytest.mark.slow
def test_a_streamed_pass_keeps_the_callers_autocast():
    def train_in_bfloat16(streaming):
        with make_engine(make_scenario(streaming)) as engine, torch.autocast("cpu", torch.bfloat16):
            return list(engine.steps(1, 2)), params_sha256(engine.parameters())

    assert train_in_bfloat16(True) == train_in_bfloat16(False) != train(False)


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(("name", "unreached"), [("Alternating", None), ("EarlyFreeze", None), ("LateThaw", [])])
def test_layers_that_forward_freezes_and_thaws_train_as_in_a_plain_loop(name, unreached, streaming):
    workload = describe_module(name, unreached=unreached)
    scenario = make_scenario(streaming, workload=workload, steps=6, optimizer={"name": "sgd", "lr": 0.1, "momentum": 0})
    task = build_task(scenario)
    model = getattr(streamed_models, name)()
    model.load_state_dict(task.initial(), strict=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(1, 7):
        tokens, targets = map(torch.cat, zip(task.batch(0, step), task.batch(1, step), strict=True))
        streamed_models.loss(model(tokens), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    with make_engine(scenario) as engine:
        list(engine.steps(1, 6))
        torch.testing.assert_close(engine.parameters(), dict(model.state_dict()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "streaming", "kind", "text"),
    [
        ("LateThaw", False, RunError, "'blocks.0.0.bias'.*workload.unreached"),
        ("LateThaw", True, RunError, "'blocks.0.0.bias'.*workload.unreached"),
        ("LateInPlace", True, StreamingError, "inplace"),
        ("LateView", True, StreamingError, "'head.weight'"),
        ("LateFunctional", True, StreamingError, "torch.func"),
    ],
)
def test_a_change_after_the_trial_passes_stops_the_run(name, streaming, kind, text):
    with make_engine(make_scenario(streaming, workload=describe_module(name), steps=6)) as engine:
        list(engine.steps(1, 4))
        with pytest.raises(kind, match=text):
            next(engine.steps(5, 5))


def test_the_command_that_resumes_a_failed_streamed_run_turns_streaming_off(monkeypatch, tmp_path):
    monkeypatch.setattr(UnitStream, "_fetch", lambda *_: 1 / 0)
    with pytest.raises(StreamingError, match=r"simdist resume \S+ --set engine.streaming=false"):
        simdist.run(make_scenario(True, engine={"streaming": True}), tmp_path / "run", progress=False)
    resumed = simdist.resume(tmp_path / "run", settings={"engine.streaming": False}, progress=False)
    assert resumed.summary["params_sha256"] == train(False)[1]


@pytest.mark.slow
@pytest.mark.parametrize("workload", [DECODER, describe_module("Plain")], ids=["decoder", "module"])
def test_a_step_frees_the_old_parameters_without_the_garbage_collector(workload):
    with make_engine(make_scenario(True, workload=workload)) as engine:
        old = [weakref.ref(x.untyped_storage()) for state in engine.states for x in state.params]
        gc.disable()
        try:
            next(engine.steps(2, 2))
            assert not any(reference() for reference in old)
        finally:
            gc.enable()
