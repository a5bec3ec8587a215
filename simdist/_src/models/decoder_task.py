"""Base class of the built-in decoder-only language models, which provides batches, loss, FLOP and memory estimates."""

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import ClassVar, Literal

import torch
from torch import Tensor

from simdist._src.base.compute_types import Checkpointing, count_attended_keys
from simdist._src.base.settings import is_built_in
from simdist._src.models.activation_memory import measure_footprint
from simdist._src.models.compilation import select_kernel
from simdist._src.models.data.shards import DataShards
from simdist._src.models.data.windows import WindowSampler
from simdist._src.models.decoder_blocks import Params, PositionTables, cross_entropy, select_params
from simdist._src.models.flops import PassCost, cost_of
from simdist._src.models.fused_kernel_memory import is_loss_fused
from simdist._src.models.partition import Partition
from simdist._src.models.stages import Layer, run_layers
from simdist._src.models.workload import Footprint, ParamSpec, Task, Unit

META = torch.device("meta")


class BaseDecoderTask(Task):
    """Base of decoder-only language models with their data. A batch is ``(tokens,)``, int64 [batch, context + 1].

    Args:
        root: The parameters of the embedding, the final norm and the head. If there is no head, the first embedding is
            used as a tied head.
        blocks: The parameters of each block, whose names start with ``blocks.<index>.``.
        stream_shape: The shape [batch, tokens, width] of the residual stream.
    """

    #: The device on which FLOPs are counted (see :func:`cost_of`), or None for the default device.
    _counting_device: ClassVar[torch.device | None] = META
    #: The sliding window: the maximum number of keys that a query attends to, or None for no limit.
    _window: int | None = None
    draws_initial = True
    _compiles_loss = False

    def __init__(
        self,
        root: tuple[ParamSpec, ...],
        blocks: Sequence[tuple[ParamSpec, ...]],
        stream_shape: tuple[int, int, int],
        dtype: torch.dtype,
        device: torch.device,
    ) -> None:
        self._stream_shape = stream_shape
        self._dtype = dtype
        self._device = device
        self._root_shapes = {spec.name: spec.shape for spec in root}
        self._block_shapes = {spec.name.removeprefix("blocks.0."): spec.shape for spec in blocks[0]}
        self._embeddings = tuple(spec.name for spec in root if spec.role == "embedding")
        self._tables = {dtype: self._make_tables(dtype, device)}
        self._context = len(self._tables[dtype].mask)
        self._text: WindowSampler | None = None
        self.data_hash = "none (plan)"
        self.validation = []
        self.validates_safely = is_built_in(self)
        if is_built_in(self):
            self.streaming_obstacle = None
        self.samples_per_step = stream_shape[0] * self._context
        self.units = self._build_units(root, blocks)

    @abstractmethod
    def _make_tables(self, dtype: torch.dtype, device: torch.device) -> PositionTables:
        """Return the rotary tables and the causal mask."""

    @abstractmethod
    def _embed(self, params: Params, tokens: Tensor) -> Tensor:
        """Embed ``tokens``, and return the hidden states that enter the first transformer block."""

    @abstractmethod
    def _apply_block(self, tables: PositionTables, params: Params, x: Tensor) -> Tensor:
        """Run a transformer block on ``x``, given RoPE ``tables`` and ``params`` keyed by names within the block."""

    @abstractmethod
    def _read_out(self, params: Params, x: Tensor) -> Tensor:
        """Apply the final norm and the output head to ``x``, and return logits [batch, context, vocabulary]."""

    def _attach_text(self, text: WindowSampler, validation_batches: int | Literal["auto"], repeat: bool) -> None:
        """Use ``text`` as the source of training batches and of ``validation_batches`` fixed validation batches.

        ``repeat`` suppresses the notes that the run repeats its training data.
        """
        self._text = text
        self.sampler = text
        self.data_hash = text.sha256
        self.notes = text.notes
        self.examples = None if repeat else text.examples
        self.validation = text.validation(validation_batches)

    def batch(self, slot: int, step: int) -> tuple[Tensor]:
        assert self._text is not None, "a task built on the meta device has no corpus"
        return (self._text.batch(slot, step),)

    def split_data(self, partition: Partition, count: int) -> DataShards:
        assert self._text is not None, "a task built on the meta device has no corpus"
        return self._text.split_data(partition, count, lambda windows: (windows,))

    def loss(self, params: Params, batch: tuple[Tensor, ...]) -> Tensor:
        """Return the mean next-token cross entropy, in nats."""
        return run_layers(self.list_layers(), params, batch)

    def list_layers(self) -> list[Layer]:
        shape = self._stream_shape
        root = self.units[0].params
        tied = () if any(spec.role == "head" for spec in root) else self._embeddings[:1]
        outputs = tuple(spec.name for spec in root if spec.role != "embedding") + tied
        blocks = [
            Layer(tuple(spec.name for spec in unit.params), partial(self._run_block, f"{unit.name}."), shape)
            for unit in self.units[1:]
        ]
        embedding = Layer(self._embeddings, lambda params, x, batch: self._embed(params, batch[0][:, :-1]), shape)
        return [embedding, *blocks, Layer(outputs, self._run_head)]

    def _run_block(self, prefix: str, params: Params, x: Tensor, batch: tuple[Tensor]) -> Tensor:
        if x.dtype not in self._tables:
            self._tables[x.dtype] = self._make_tables(x.dtype, self._device)
        apply_block = select_kernel(type(self)._apply_block, self._is_compiling)
        return apply_block(self, self._tables[x.dtype], select_params(params, prefix), x)

    def _run_head(self, params: Params, x: Tensor, batch: tuple[Tensor]) -> Tensor:
        return cross_entropy(self._read_out(params, x), batch[0][:, 1:], self.output_dtype)

    def _build_units(self, root: tuple[ParamSpec, ...], blocks: Sequence[tuple[ParamSpec, ...]]) -> tuple[Unit, ...]:
        """Group the parameters into FSDP units with FLOP counts: ``root`` (embedding, head), then one per block."""
        batch, length, width = self._stream_shape
        x = torch.zeros(1, length, width, device=self._counting_device, requires_grad=True)
        tokens = x.new_zeros((1, self._context + 1), dtype=torch.int64)
        tables = self._make_tables(torch.float32, x.device)
        block = cost_of(partial(self._apply_block, tables), self._block_shapes, x).times(batch)
        block = self._mask_attention(block)
        head = cost_of(partial(self._run_head, batch=(tokens,)), self._root_shapes, x, self._embeddings).times(batch)
        return (head.unit("root", root), *(block.unit(f"blocks.{i}", specs) for i, specs in enumerate(blocks)))

    def _mask_attention(self, block: PassCost) -> PassCost:
        """Return a transformer block's cost, with the attention FLOPs that a causal kernel skips marked as not run."""
        assert block.operators is not None
        keys = min(self._window or self._context, self._context)
        share = count_attended_keys(self._context, keys) / keys
        operators = block.operators._replace(attention_executed=share * block.operators.attention_flops)
        return block._replace(operators=operators)

    def footprints(self, dtype: torch.dtype, checkpointing: Checkpointing) -> tuple[Footprint, ...]:
        """Measure the activation memory of the embedding, of each block, and of the output head with the loss."""
        tokens = torch.empty(self._stream_shape[0], self._context, dtype=torch.int64, device=META)
        x = torch.empty(self._stream_shape, dtype=dtype, device=META, requires_grad=True)
        tables = self._make_tables(dtype, META)
        run_block = partial(self._apply_block, tables)
        constants = [*tables, tokens]
        logits = []  # most training loops keep the logits alive until the next step

        def compute_loss(params: Params, x: Tensor) -> Tensor:
            logits.append(self._read_out(params, x))
            return cross_entropy(logits[-1], tokens, None if is_loss_fused() else self.output_dtype)

        first = measure_footprint(self._embed, self._root_shapes, tokens, dtype, constants)
        each = measure_footprint(run_block, self._block_shapes, x, dtype, constants, checkpointing)
        last = measure_footprint(compute_loss, self._root_shapes, x, dtype, constants)
        return (first, *[each] * (len(self.units) - 1), last._replace(held=float(logits[0].nbytes)))
