"""Saving and loading with ``--shapes-only``: placeholders are not saved as weights, and loading allocates nothing."""

from __future__ import annotations

import functools
import importlib
import inspect
import io
import json
import os
import pickle
import tempfile
import zipfile
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch

from simdist._src.base.files.remote import is_url
from simdist._src.extras.launcher.file_protection.file_guard import FileGuard
from simdist._src.extras.launcher.file_protection.native_writers import guard_native_writers
from simdist._src.extras.launcher.file_protection.scratch import NO_WEIGHTS, Scratch, is_stand_in
from simdist._src.extras.launcher.rank.context import RankContext
from simdist._src.extras.launcher.shapes.placeholders import (
    allocate_like,
    allocate_storage,
    get_storage_value,
    get_value,
    is_weight,
)

_DISTRIBUTED_NOTE = "torch.distributed.checkpoint saved and loaded nothing, and its own messages are not counted"


class _ShapePickler(pickle.Pickler):
    """Stores only the size of each placeholder."""

    has_placeholders = False

    def reducer_override(self, value: Any) -> Any:
        storage = value._untyped_storage if isinstance(value, torch.TypedStorage) else value
        if not isinstance(storage, torch.UntypedStorage) or get_storage_value(storage) is None:
            return NotImplemented
        self.has_placeholders = True
        return _restore_storage, (storage.nbytes(), getattr(value, "dtype", torch.uint8))


def _restore_storage(size: int, dtype: torch.dtype) -> Any:
    typed: Any = torch.TypedStorage
    return typed(wrap_storage=allocate_storage(size), dtype=dtype, _internal=True)


def _load_shapes(file: Any, map_location: Any = None, *args: Any, **kwargs: Any) -> Any:
    """Read what :class:`_ShapePickler` has written, given the arguments of ``torch.load``."""
    serialization: Any = torch.serialization
    restore = serialization._get_restore_location(map_location)

    def restore_in_place(size: int, dtype: torch.dtype) -> Any:
        storage = _restore_storage(size, dtype)
        storage._untyped_storage = restore(storage._untyped_storage, "cpu")
        return storage

    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            found = super().find_class(module, name)
            return restore_in_place if found is _restore_storage else found

    return Unpickler(file).load()


def replace_checkpoints(context: RankContext) -> None:
    """Guard existing files, and patch torch's and safetensors' functions that save and load."""
    guard = FileGuard(context.spec.scratch)
    guard.install()
    guard_native_writers(guard)
    _replace_serialization(context, guard)
    _skip_torchscript_files(guard)
    _skip_distributed_checkpoints(context, guard)
    with suppress(ImportError):
        _replace_safetensors(guard, Scratch(context.spec.scratch))
    # The threads in which transformers converts weights would not see the dispatch mode.
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"


def _replace_serialization(context: RankContext, guard: FileGuard) -> None:
    save, load = torch.save, torch.load
    # Only what this launch has written is unpickled without torch's checks. To anyone else, it is not a checkpoint.
    header = f"{NO_WEIGHTS}, {context.spec.scratch}\n".encode()

    @functools.wraps(save)
    def save_shapes(obj: Any, f: Any, *args: Any, **kwargs: Any) -> None:
        pickler, is_path = _ShapePickler(data := io.BytesIO()), isinstance(f, str | os.PathLike)
        storage = obj._untyped_storage if isinstance(obj, torch.TypedStorage) else obj
        if not isinstance(storage, torch.UntypedStorage):  # pickle itself saves those this way
            pickler.dump(obj)
        elif get_storage_value(storage) is not None:
            context.notes.setdefault("the script pickled placeholders, so whatever it made of them holds no weights")
        if not pickler.has_placeholders:
            if is_path:
                with open(f, "wb") as file:  # torch's own writer would bypass the guard
                    return save(obj, file, *args, **kwargs)
            return save(obj, f, *args, **kwargs)
        if is_path or isinstance(getattr(f, "name", None), str):
            Path(guard.withhold(f if is_path else f.name)).write_bytes(header + data.getvalue())
        else:
            context.notes.setdefault("the script saved placeholders to a buffer; a file made from it cannot be loaded")
            f.write(header + data.getvalue())
        return None

    @functools.wraps(load)
    def load_lazily(f: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(f, str | os.PathLike):
            if zipfile.is_zipfile(f := guard.redirect(f, "r")):
                return load(f, *args, **{**kwargs, "mmap": True})
            with open(f, "rb") as file:
                if file.read(len(header)) == header:
                    return _load_shapes(file, *args, **kwargs)
        else:
            start = f.tell()
            if f.read(len(header)) == header:
                return _load_shapes(f, *args, **kwargs)
            f.seek(start)
        return load(f, *args, **kwargs)

    for module in (torch, torch.serialization):
        vars(module).update(save=save_shapes, load=load_lazily)


def _skip_torchscript_files(guard: FileGuard) -> None:
    """Keep the native writer, which bypasses the guard, from saving placeholders as a model that loads."""

    def skip(module: Any, filename: str, *args: Any, **kwargs: Any) -> None:
        Path(guard.withhold(filename)).write_text(NO_WEIGHTS)

    for name in ("save", "_save_for_mobile"):
        setattr(torch._C.ScriptModule, name, skip)


def _skip_distributed_checkpoints(context: RankContext, guard: FileGuard) -> None:
    """Make them do nothing, because their plans need every rank's shards."""
    from torch.distributed import checkpoint

    def skip(*args: Any, **kwargs: Any) -> Any:
        context.notes.setdefault(_DISTRIBUTED_NOTE)
        return checkpoint.metadata.Metadata({})

    def skip_saving(*args: Any, checkpoint_id: Any = None, storage_writer: Any = None, **kwargs: Any) -> Any:
        # Trainers wait for the file that completes a checkpoint. It exists only during the launch.
        folder = checkpoint_id or getattr(storage_writer, "path", None)
        if folder and not is_url(str(folder)) and context.rank == 0:
            os.makedirs(folder, exist_ok=True)
            Path(guard.withhold(os.path.join(folder, ".metadata"))).write_text(NO_WEIGHTS)
        return skip()

    def skip_in_background(*args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        future.set_result(skip_saving(*args, **kwargs))
        return future

    replacements: dict[str, Any] = dict.fromkeys(("save_state_dict", "load", "load_state_dict"), skip)
    replacements |= {"save": skip_saving, "async_save": skip_in_background}
    for module in (checkpoint, checkpoint.state_dict_saver, checkpoint.state_dict_loader):
        vars(module).update({name: value for name, value in replacements.items() if name in vars(module)})


def _replace_safetensors(guard: FileGuard, scratch: Scratch) -> None:
    """Save placeholders as a file without tensors, which names the temporary file that has their shapes."""
    for_torch: Any = importlib.import_module("safetensors.torch")
    for_numpy: Any = importlib.import_module("safetensors.numpy")
    is_placeholder_array = _track_arrays()

    def replace(module: Any, is_placeholder: Callable[[Any], bool], keyword: str) -> None:
        save = module.save_file
        load = module.load_file

        @functools.wraps(save)
        def save_data(*args: Any, **kwargs: Any) -> None:
            arguments = inspect.signature(save).bind(*args, **kwargs).arguments
            if not any(map(is_placeholder, arguments[keyword].values())):
                save(*args, **kwargs)
                return
            descriptor, shapes = tempfile.mkstemp(dir=scratch.shared)
            os.close(descriptor)
            torch.save({name: _drop_data(x) for name, x in arguments[keyword].items()}, shapes)
            data = for_torch.save({}, {"format": "pt", NO_WEIGHTS: shapes})
            Path(guard.withhold(arguments["filename"])).write_bytes(data)

        @functools.wraps(load)
        def load_data(filename: Any, *args: Any, **kwargs: Any) -> Any:
            if not is_stand_in(filename):
                return load(filename, *args, **kwargs)
            tensors = torch.load(json.loads(Path(filename).read_bytes()[8:])["__metadata__"][NO_WEIGHTS])
            return tensors if module is for_torch else {name: x.numpy() for name, x in tensors.items()}

        module.save_file = save_data
        module.load_file = load_data

    replace(for_torch, lambda x: is_weight(x) or get_value(x) is not None, "tensors")
    replace(for_numpy, is_placeholder_array, "tensor_dict")


def _drop_data(x: Any) -> torch.Tensor:
    """Return a tensor as it is, and for an array a placeholder of its shape."""
    if isinstance(x, torch.Tensor):
        return x
    with torch._C._DisableTorchDispatch():
        return allocate_like(torch.empty(x.shape, dtype=getattr(torch, x.dtype.name), device="meta"))


def _track_arrays() -> Callable[[Any], bool]:
    """Patch ``Tensor.numpy``, and return the test for whether an array is what it made of a placeholder."""
    arrays: WeakValueDictionary[int, Any] = WeakValueDictionary()
    convert = torch.Tensor.numpy

    @functools.wraps(convert)
    def convert_and_track(x: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        array = convert(x, *args, **kwargs)
        if get_value(x) is not None:
            arrays[id(array)] = array
        return array

    tensor_class: Any = torch.Tensor
    tensor_class.numpy = convert_and_track
    return lambda array: id(array) in arrays or id(getattr(array, "base", None)) in arrays
