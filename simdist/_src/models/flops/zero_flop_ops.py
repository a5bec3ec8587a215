"""Operators that count as zero FLOPs: elementwise operations, copies, reductions, lookups and random sampling.

Operators are classified by PyTorch's tags and schemas where possible, and otherwise by name. Names are those of
``torch.ops.aten`` without surrounding underscores and variant suffixes such as ``_backward`` or ``_copy``. An operator
that is neither listed here nor has a formula is reported as uncounted.
"""

from __future__ import annotations

import re
from typing import Any

import torch

#: Suffixes that mark a variant of an operator.
_VARIANT_SUFFIX = re.compile(
    r"_(backward_data|backward|forward|copy|impl|legit|functional|no_training|no_stats|no_update|with_update|for_size|aa|jvp)$"
)

#: Tags of elementwise, reduction and view operators. Torch 2.6 lacks one of them.
_TAGS = {
    tag for name in ("pointwise", "reduction", "view_copy", "inplace_view") if (tag := getattr(torch.Tag, name, None))
}

#: Namespaces of interpreter primitives, profiler markers and collectives.
_NAMESPACES = {"prim", "profiler", "c10d", "_c10d_functional", "_c10d_functional_autograd", "_dtensor"}

#: Zero-FLOP operators outside ``aten``.
_NON_ATEN = {f"torchvision::{name}" for name in ("nms", "roi_align", "roi_pool", "ps_roi_align", "ps_roi_pool")}

_ELEMENTWISE = """
    add add_relu amp_foreach_non_finite_check_and_unscale amp_update_scale celu clamp complex conj conj_physical
    dequantize div elu fake_quantize_learnable_per_channel_affine fake_quantize_learnable_per_tensor_affine
    fake_quantize_per_channel_affine_cachemask fake_quantize_per_tensor_affine_cachemask
    fake_quantize_per_tensor_affine_cachemask_tensor_qparams fill floor_divide fused_moving_avg_obs_fq_helper gelu
    glu hardshrink hardsigmoid hardswish hardtanh imag int_repr isclose leaky_relu lerp linalg_cross log_sigmoid
    logit masked_fill mish nan_to_num polar pow prelu prelu_kernel quantize_per_channel quantize_per_tensor
    quantize_per_tensor_dynamic real renorm rrelu_with_noise rsub sgn sigmoid silu softplus softshrink sub tanh
    thnn_fused_gru_cell thnn_fused_lstm_cell threshold transform_bias_rescale_qkv view_as_complex view_as_real
    weight_norm_interface where
"""
_REDUCTIONS_AND_SORTS = """
    all allclose amax amin aminmax any argmax argmin argsort bincount bucketize count_nonzero cummax cummax_helper
    cummin cummin_helper cumprod cumsum dirichlet_grad dist equal hash_tensor histc histogram histogramdd_bin_edges
    histogramdd_from_bin_cts histogramdd_from_bin_tensors is_all_true is_any_true isin kthvalue linalg_vector_norm
    logcumsumexp logsumexp max mean median min mode msort nanmedian nansum native_norm norm prod searchsorted sort
    standard_gamma_grad std std_mean sum topk trace unique unique2 unique_consecutive unique_dim
    unique_dim_consecutive var var_mean
"""
_SOFTMAX_NORMS_LOSSES = """
    batch_norm batch_norm_backward_elemt batch_norm_backward_reduce batch_norm_elemt batch_norm_gather_stats
    batch_norm_gather_stats_with_counts batch_norm_stats batch_norm_update_stats binary_cross_entropy
    binary_cross_entropy_with_logits ctc_loss cudnn_batch_norm cudnn_ctc_loss fused_rms_norm huber_loss l1_loss
    log_softmax masked_softmax miopen_batch_norm miopen_ctc_loss mse_loss multi_margin_loss multilabel_margin_loss
    native_batch_norm native_group_norm native_layer_norm nested_tensor_softmax_with_shape nll_loss nll_loss2d
    rms_norm safe_softmax smooth_l1_loss soft_margin_loss softmax sparse_log_softmax sparse_softmax
    use_cudnn_ctc_loss
"""
_DATA_MOVEMENT = """
    alias as_strided as_strided_scatter assert_async assert_scalar block_diag cat channel_shuffle chunk_cat clone
    coalesce coalesced col2im combinations constant_pad_nd contiguous convert_indices_from_coo_to_csr
    convert_indices_from_csr_to_coo copy copy_from copy_from_and_resize copy_sparse_to_sparse
    cudnn_rnn_flatten_weight detach diag_embed diagonal diagonal_scatter efficientzerotensor expand flip
    functional_assert_async functional_assert_scalar functional_sym_constrain_range fw_primal im2col item
    jagged_to_padded_dense lazy_clone lift lift_fresh linalg_check_errors local_scalar_dense lu_unpack make_dual
    masked_scale mkldnn_reshape mkldnn_transpose narrow neg_view nested_compute_contiguous_strides_offsets
    nested_from_padded nested_from_padded_and_nested_example nested_from_padded_tensor nested_get_jagged_dummy
    nested_get_lengths nested_get_max_seqlen nested_get_min_seqlen nested_get_offsets nested_get_ragged_idx
    nested_get_values nested_select nested_sum nested_tensor_from_mask nested_tensor_from_tensor_list
    nested_tensor_size nested_tensor_storage_offsets nested_tensor_strides nested_view_from_buffer
    nested_view_from_jagged pack_padded_sequence padded_dense_to_jagged permute pin_memory pixel_shuffle
    pixel_unshuffle record_stream reflection_pad1d reflection_pad2d reflection_pad3d repeat repeat_interleave
    replication_pad1d replication_pad2d replication_pad3d reshape reshape_alias resize resize_as resize_as_sparse
    resize_output roll rot90 scalar_tensor select select_scatter set slice slice_scatter sparse_broadcast_to
    sparse_compressed_tensor sparse_compressed_tensor_with_dims sparse_coo_tensor sparse_coo_tensor_with_dims
    sparse_coo_tensor_with_dims_and_tensors sparse_csr_prod sparse_csr_sum sparse_mask sparse_mask_projection
    sparse_resize sparse_resize_and_clear sparse_sum spdiags split split_with_sizes squeeze stack
    sym_constrain_range t to to_dense to_mkldnn to_padded_tensor to_sparse to_sparse_bsc to_sparse_bsr to_sparse_csc
    to_sparse_csr transpose tril triu unfold unsafe_split unsafe_split_with_sizes unsafe_view unsqueeze values view
"""
#: Also includes index tables, and pooling and resampling, which are sums with fixed weights.
_LOOKUPS = """
    embedding embedding_dense embedding_renorm embedding_sparse gather index index_add index_fill index_put
    index_reduce index_select masked_scatter masked_select nonzero nonzero_static put scatter scatter_add
    scatter_reduce segment_reduce take unsafe_index unsafe_index_put unsafe_masked_index
    unsafe_masked_index_put_accumulate
    tril_indices triu_indices
    adaptive_avg_pool2d adaptive_avg_pool3d adaptive_max_pool2d adaptive_max_pool3d affine_grid_generator avg_pool2d
    avg_pool3d cudnn_affine_grid_generator cudnn_grid_sampler fractional_max_pool2d fractional_max_pool3d
    grid_sampler_2d grid_sampler_2d_cpu_fallback grid_sampler_3d max_pool2d max_pool2d_with_indices
    max_pool3d_with_indices max_unpool2d max_unpool3d mkldnn_adaptive_avg_pool2d mkldnn_max_pool2d mkldnn_max_pool3d
    upsample_bicubic2d upsample_bilinear2d upsample_lanczos2d upsample_linear1d upsample_nearest1d
    upsample_nearest2d upsample_nearest3d upsample_nearest_exact1d upsample_nearest_exact2d upsample_nearest_exact3d
    upsample_inter_area2d upsample_trilinear3d
"""
_FACTORIES_AND_RANDOM = """
    arange bartlett_window bernoulli binomial blackman_window cauchy cudnn_init_dropout_state empty empty_like
    empty_permuted empty_strided exponential eye fft_fftfreq fft_rfftfreq fill_mem_eff_dropout_mask from_file full
    full_like fused_dropout geometric hamming_window hann_window kaiser_window linspace log_normal logspace
    multinomial native_dropout new_empty new_empty_strided new_full new_ones new_zeros
    new_zeros_with_same_feature_meta normal ones ones_like philox_key_fold_in philox_key_split philox_normal
    philox_uniform poisson rand rand_like randint randint_like randn randn_like random randperm range
    sample_dirichlet sobol_engine_draw sobol_engine_ff sobol_engine_initialize_state sobol_engine_scramble
    standard_gamma uniform zero zeros zeros_like
"""
_GROUPS = (_ELEMENTWISE, _REDUCTIONS_AND_SORTS, _SOFTMAX_NORMS_LOSSES, _DATA_MOVEMENT, _LOOKUPS, _FACTORIES_AND_RANDOM)
ZERO_FLOP_NAMES = frozenset(name for group in _GROUPS for name in group.split())


def is_zero_flop_op(func: Any) -> bool:
    """Return whether a ``torch.ops`` overload is known to perform no matrix or vector products."""
    schema = func._schema
    space, _, name = schema.name.partition("::")
    if space in _NAMESPACES or is_view(func) or _tagged(func):
        return True
    if space != "aten":
        return f"{space}::{base_op_name(name)}" in _NON_ATEN
    if name.startswith(("_foreach_", "_fused_ada", "_fused_sgd")):
        return True
    if not schema.is_mutable and not any("Tensor" in str(result.type) for result in schema.returns):
        # A query that returns no tensor.
        return True
    return base_op_name(name) in ZERO_FLOP_NAMES


def is_view(func: Any) -> bool:
    """Return whether an operator returns a view of an argument without writing to it."""
    returned = [result.alias_info for result in func._schema.returns]
    return bool(returned) and all(alias is not None and not alias.is_write for alias in returned)


def base_op_name(name: str) -> str:
    """Return an operator name without surrounding underscores and variant suffixes."""
    name = name.strip("_")
    while (shorter := _VARIANT_SUFFIX.sub("", name)) != name:
        name = shorter
    return name


def _tagged(func: Any) -> bool:
    """Return whether the operator or its out-of-place variant has a zero-FLOP tag. Some in-place ones are untagged."""
    space, _, name = func._schema.name.partition("::")
    plain = getattr(getattr(torch.ops, space), name.rstrip("_"), None) if name.endswith("_") else None
    variants = [getattr(plain, overload) for overload in plain.overloads()] if plain is not None else []
    return any(tag in _TAGS for op in (func, *variants) for tag in op.tags)
