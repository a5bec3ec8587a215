"""Lossless codes for a sequence of symbols from a small alphabet: Huffman coding and two address tables.

Writer and reader both know how often each symbol occurs. Bits are held as uint8 arrays of zeros and ones. They are
ordered so that whole arrays are written and read at once, which does not change their number.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

Bits: TypeAlias = "NDArray[np.uint8]"
Symbols: TypeAlias = "NDArray[np.uint8]"
Integers: TypeAlias = "NDArray[np.int64]"
#: A symbol, or the subtrees for the bits 0 and 1.
_Tree: TypeAlias = "int | tuple[_Tree, _Tree]"

_NO_BITS = np.zeros(0, np.uint8)


class SymbolCode(NamedTuple):
    """A code's two directions. Each also takes the count of every symbol, and ``read`` ignores trailing bits."""

    write: Callable[[Symbols, Sequence[int]], Bits]
    read: Callable[[Bits, Sequence[int]], Symbols]


def write_integers(numbers: Integers, width: int) -> Bits:
    """Write ``width`` bits of each number: the lowest bit of all numbers, then the next, and so on."""
    return np.concatenate([_NO_BITS, *((numbers >> bit).astype(np.uint8) & 1 for bit in range(width))])


def read_integers(bits: Bits, width: int, count: int) -> tuple[Integers, Bits]:
    """Return the ``count`` numbers that :func:`write_integers` wrote, and the bits after them.

    >>> read_integers(write_integers(np.array([5, 2]), 3), 3, 2)[0].tolist()
    [5, 2]
    """
    numbers = np.zeros(count, np.int64)
    for bit in range(width):
        numbers |= bits[bit * count : (bit + 1) * count].astype(np.int64) << bit
    return numbers, bits[width * count :]


def write_huffman(symbols: Symbols, counts: Sequence[int]) -> Bits:
    """Write the Huffman code of the symbols, grouped by tree node: each node gives a bit to every symbol below it."""
    parts, pending = [_NO_BITS], [(_build_tree(counts), symbols)]
    while pending:
        node, below = pending.pop()
        if isinstance(node, tuple):
            goes_right = np.isin(np.arange(len(counts)), _list_leaves(node[1]))[below]
            parts.append(goes_right.view(np.uint8))
            pending += [(node[0], below.compress(~goes_right)), (node[1], below.compress(goes_right))]
    return np.concatenate(parts)


def read_huffman(bits: Bits, counts: Sequence[int]) -> Symbols:
    """Invert :func:`write_huffman`."""
    symbols = np.empty(sum(counts), np.uint8)
    pending: list[tuple[_Tree, NDArray[Any]]] = [(_build_tree(counts), np.arange(len(symbols)))]
    while pending:
        node, positions = pending.pop()
        if isinstance(node, tuple):
            goes_right, bits = bits[: len(positions)].view(np.bool_), bits[len(positions) :]
            pending += [(node[0], positions.compress(~goes_right)), (node[1], positions.compress(goes_right))]
        else:
            symbols[positions] = node
    return symbols


def _build_tree(counts: Sequence[int]) -> _Tree:
    # The second entry breaks ties, so that the reader builds the same tree.
    heap: list[tuple[int, int, _Tree]] = [(count, symbol, symbol) for symbol, count in enumerate(counts) if count]
    heapq.heapify(heap)
    while len(heap) > 1:
        left, right = heapq.heappop(heap), heapq.heappop(heap)
        heapq.heappush(heap, (left[0] + right[0], left[1], (left[2], right[2])))
    return heap[0][2]


def _list_leaves(node: _Tree) -> list[int]:
    return [*_list_leaves(node[0]), *_list_leaves(node[1])] if isinstance(node, tuple) else [node]


def write_addresses(symbols: Symbols, counts: Sequence[int]) -> Bits:
    """Write the positions of every symbol but the most frequent, in ``ceil(log2 length)`` bits each."""
    width = (len(symbols) - 1).bit_length()
    tables = (write_integers(np.flatnonzero(symbols == symbol), width) for symbol in _rank_symbols(counts)[1:])
    return np.concatenate([_NO_BITS, *tables])


def read_addresses(bits: Bits, counts: Sequence[int]) -> Symbols:
    """Invert :func:`write_addresses`."""
    common, *others = _rank_symbols(counts)
    symbols = np.full(sum(counts), common, np.uint8)
    for symbol in others:
        positions, bits = read_integers(bits, (len(symbols) - 1).bit_length(), counts[symbol])
        symbols[positions] = symbol
    return symbols


def write_differences(symbols: Symbols, counts: Sequence[int]) -> Bits:
    """Write the gaps between the positions of every symbol but the most frequent, in a Rice code.

    A gap of g skipped positions takes ``b + 1 + (g >> b)`` bits: its b low bits, and the rest in unary.
    """
    parts = [_NO_BITS]
    for symbol in _rank_symbols(counts)[1:]:
        gaps = np.diff(np.flatnonzero(symbols == symbol), prepend=-1) - 1
        width = _choose_rice_width(len(symbols), counts[symbol])
        ends = np.cumsum((gaps >> width) + 1)
        unary = np.zeros(ends[-1], np.uint8)
        unary[ends - 1] = 1
        parts += [write_integers(gaps, width), unary]
    return np.concatenate(parts)


def read_differences(bits: Bits, counts: Sequence[int]) -> Symbols:
    """Invert :func:`write_differences`."""
    common, *others = _rank_symbols(counts)
    symbols = np.full(sum(counts), common, np.uint8)
    for symbol in others:
        count, width = counts[symbol], _choose_rice_width(len(symbols), counts[symbol])
        low, bits = read_integers(bits, width, count)
        # The gaps sum to less than the length, which bounds the unary part.
        ends = np.flatnonzero(bits[: count + (len(symbols) >> width)])[:count] + 1
        gaps = (np.diff(ends, prepend=0) - 1) << width | low
        symbols[np.cumsum(gaps + 1) - 1] = symbol
        bits = bits[ends[-1] :]
    return symbols


def _choose_rice_width(length: int, count: int) -> int:
    """Return the number of low bits, ``floor(log2 mean gap)``, which is close to optimal for random positions."""
    return max(0, ((length - count) // count).bit_length() - 1)


def _rank_symbols(counts: Sequence[int]) -> list[int]:
    """Return the symbols that occur, the most frequent first."""
    return sorted((symbol for symbol, count in enumerate(counts) if count), key=lambda symbol: -counts[symbol])


#: The codes by name. A message identifies its code by its position here.
SYMBOL_CODES = {
    "huffman": SymbolCode(write_huffman, read_huffman),
    "addresses": SymbolCode(write_addresses, read_addresses),
    "differences": SymbolCode(write_differences, read_differences),
}
