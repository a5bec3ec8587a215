"""Times on any link, from few simulated ones.

A chain of operations takes ``a + b / bandwidth + c * latency`` seconds, and a step lasts as long as its longest chain.
Time is thus the maximum of a few planes, whose diagonal bends a rectangular grid would need thousands of points for.

A tangent plane is added wherever the maximum is too low. For a convex time, the error is largest at a corner of the
cell in which one plane is the highest, so simulating those corners bounds it everywhere. Contention or a change of
algorithm can break convexity. The cells are therefore checked inside too, and a plane that is too high is lowered.
Only if that fails is a region halved, because a time can jump at a border, and so fall on a worse link.

The least of several convex times is not convex. Each is fitted by itself, and the lowest patch on a link counts.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise, product
from typing import NamedTuple, TypeAlias

import numpy as np

from simdist._src.runs.storage.schemas import Column

#: The relative error of an interpolated time. A smaller lead names no winner.
ACCURACY = 0.03
#: The error that is accepted on a simulated link.
_TOLERANCE = 0.02
#: Planes that match every simulation this closely are taken to be the time's own.
_EXACT_TOLERANCE = 1e-3
#: Transfers that contend make a time dip where they begin to outlast the compute. Every fit therefore checks the links
#: on which the transfer has these shares of the time without latency, and the latency has these shares of the whole.
_TRANSFER_SHARES = np.arange(1, 7) / 7
_LATENCY_SHARES = (0.0, 0.5)
_MAX_PLANES = 12
_MINIMAX_ITERATIONS = 10
#: The relative step of a finite difference.
_STEP = 1e-3
#: The latency in seconds whose step is also that of shorter ones.
_SHORT_LATENCY = 1e-5
#: The relative distance within which a rounded link still lies on a border.
_BORDER = 1e-4
#: The relative error of solving for a plane through close links.
_ROUNDING = 1e-7

#: (bandwidth in bit/s, one-way latency in seconds)
Link: TypeAlias = "tuple[float, float]"
Span: TypeAlias = "tuple[float, float]"


def build_terms(rate: float | Column, latency: float | Column) -> Column:
    """Return 1, 1 / bandwidth and latency for links of any shape: [..., 3]. A plane has a coefficient for each."""
    return np.stack(np.broadcast_arrays(1.0, 1 / rate, latency), axis=-1)


class Patch(NamedTuple):
    """A convex region of links, in which each of several times is the maximum of its planes.

    Attributes:
        borders: planes that are not negative within the region: [borders, 3]. Four of a rectangle come first.
        planes: [planes, 3, times]. They are NaN if the times are unknown in the region.
    """

    borders: Column
    planes: Column

    @property
    def latencies(self) -> Span:
        """The least and the greatest latency of the fitted rectangle."""
        return -float(self.borders[2, 0]), float(self.borders[3, 0])

    def evaluate(self, terms: Column) -> Column:
        """Return the times on links: [..., times]."""
        return np.asarray(np.max([terms @ plane for plane in self.planes], axis=0))


def interpolate_times(patches: Sequence[Patch], terms: Column, columns: Sequence[int]) -> Column:
    """Return some of the times on links, or NaN where they are unknown: [..., columns]."""
    times = np.full((*terms.shape[:-1], len(columns)), np.inf)
    for borders, planes in patches:
        inside = (terms @ borders.T >= 0).all(axis=-1)
        times[inside] = np.minimum(times[inside], Patch(borders, planes[..., columns]).evaluate(terms[inside]))
    return np.where(np.isinf(times), np.nan, times)


def fit_patches(simulate: Callable[[float, float], Column], rates: Span, latencies: Span, limit: int) -> list[Patch]:
    """Cover a rectangle of links with patches, which are unknown where the times are too irregular.

    Args:
        simulate: returns times for a bandwidth and a latency. The first is positive, and decides where all are checked.
        limit: no further region is begun after so many simulations.
    """
    return _Fitter(simulate, rates, latencies).cover(limit)


class _Fitter:
    """Fits the regions of a rectangle, which share their simulations. A region is given by its borders."""

    def __init__(self, simulate: Callable[[float, float], Column], rates: Span, latencies: Span) -> None:
        self._simulate = simulate
        self._rates = rates
        self._latencies = latencies
        self._times: dict[Link, Column] = {}
        self._tangents: dict[Link, Column] = {}
        slow, fast = rates
        near, far = latencies
        corners = [(slow, far), (slow, near), (fast, near), (fast, far)]
        self._outline = [build_terms(*link) for link in corners]
        self._borders = np.array([[1 / slow, -1, 0], [-1 / fast, 1, 0], [-near, 0, 1], [far, 0, -1]])
        _, slowest, ideal, farthest = (self._measure(link)[0] for link in corners)
        #: A rough plane. The shares of its three terms measure distances, however many decades a region spans.
        self._scale = np.array([ideal, slowest * slow, farthest / far])

    def cover(self, limit: int) -> list[Patch]:
        for waiting, transfer in product(_LATENCY_SHARES, _TRANSFER_SHARES):
            shares = np.array([(1 - waiting) * (1 - transfer), (1 - waiting) * transfer, waiting])
            rate, latency = self._round(shares / self._scale)
            self._measure((float(np.clip(rate, *self._rates)), float(np.clip(latency, *self._latencies))))
        pending = deque([self._borders])
        patches = []
        while pending and len(self._times) < limit:
            borders = pending.popleft()
            if patch := self._fit_flat(borders) or self._fit_convex(borders):
                patches.append(patch)
            else:
                pending += self._halve(borders)
            if not pending or len(self._times) >= limit:
                # Later regions have simulated further links on the borders of earlier ones.
                refuted = [index for index, patch in enumerate(patches) if not self._agrees(patch)]
                pending += (patches.pop(index).borders for index in reversed(refuted))
        unknown = np.full((1, 3, len(next(iter(self._times.values())))), np.nan)
        return [*patches, *(Patch(borders, unknown) for borders in pending)]

    def _agrees(self, patch: Patch) -> bool:
        return not any(self._compare(patch, link).any() for link in self._list_known(patch.borders))

    def _halve(self, borders: Column) -> list[Column]:
        shares = self._list_corners(borders) * self._scale
        widest = np.ptp(shares, axis=0).argmax()
        middle = (shares[:, widest].min() + shares[:, widest].max()) / 2
        cut = (np.eye(3)[widest] - middle) * self._scale
        return [np.vstack([borders, side]) for side in (cut, -cut)]

    def _fit_flat(self, borders: Column) -> Patch | None:
        """Return one plane if that suffices. Unlike tangents, it is not misled by small ripples."""
        corners = self._list_corners(borders)
        for checks in (corners, [corners.mean(axis=0)], _list_middles(corners)):
            links = [*dict.fromkeys([*self._list_known(borders), *map(self._round, checks)])]
            times = np.array([*map(self._measure, links)])
            terms = build_terms(*np.array(links).T) * self._scale
            plane = _fit_minimax(terms / times[:, :1], times / times[:, :1])
            patch = Patch(borders, (plane * self._scale[:, None])[None])
            if any(self._compare(patch, link).any() for link in links):
                return None
        return patch

    def _fit_convex(self, borders: Column) -> Patch | None:
        """Return planes that agree with every simulation in a region, or None if its times are too far from convex."""
        touched = self._list_known(borders)[:1]
        while len(touched) <= _MAX_PLANES:
            tangents = [*map(self._find_tangent, touched)]
            known = self._list_known(borders)
            planes = [self._lower_tangent(*pair, known) for pair in zip(tangents, touched, strict=True)]
            patch = Patch(borders, np.array(planes))
            checks = chain(known, self._list_checks(patch))
            if (link := next((check for check in checks if self._compare(patch, check).any()), None)) is None:
                return patch
            if link in touched:
                break
            touched.append(link)
        return None

    def _lower_tangent(self, tangent: Column, link: Link, known: Sequence[Link]) -> Column:
        """Return a tangent or, if a ripple has tilted it, the highest rising plane below the ``known`` times."""
        terms = build_terms(*np.array(known).T)
        times = np.array([*map(self._measure, known)])
        if (tangent[1:, 0] >= 0).all() and (terms @ tangent <= (1 + _TOLERANCE) * times).all():
            return tangent
        plane = _fit_below(terms * self._scale / times[:, :1], times / times[:, :1], known.index(link))
        return np.asarray(plane * self._scale[:, None])

    def _list_checks(self, patch: Patch) -> Iterator[Link]:
        """Yield the corners of each plane's cell, then the cells' centers, and perhaps the middles of their edges."""
        planes = patch.planes[..., 0]
        cells = [cell for plane in planes if len(cell := self._list_corners([*patch.borders, *(plane - planes)]))]
        yield from map(self._round, chain(*cells, (cell.mean(axis=0) for cell in cells)))
        # Where transfers contend, a time is curved, and its error can be largest between the corners.
        if any(self._compare(patch, link, _EXACT_TOLERANCE)[0] for link in self._list_known(patch.borders)):
            yield from map(self._round, chain(*map(_list_middles, cells)))

    def _list_known(self, borders: Column) -> list[Link]:
        """Return the simulated links of a region, first those whose tangents need no further simulation."""
        links = [*{**self._tangents, **self._times}]
        terms = build_terms(*np.array(links).T)
        inside = (terms @ borders.T >= -_BORDER * terms @ abs(borders.T)).all(axis=1)
        return [links[at] for at in np.flatnonzero(inside)]

    def _list_corners(self, borders: Iterable[Column]) -> Column:
        """Return the terms of a region's corners, divided by their rough times: [corners, 3]."""
        polygon = self._outline
        for border in borders:
            polygon = _clip(polygon, border)
        return np.array([corner / (corner @ self._scale) for corner in polygon])

    def _round(self, terms: Column) -> Link:
        """Return the link of any multiple of its terms, rounded so that neighbors share the simulation of a corner."""
        return _round_within(terms[0] / terms[1], self._rates), _round_within(terms[2] / terms[0], self._latencies)

    def _measure(self, link: Link) -> Column:
        if link not in self._times:
            self._times[link] = self._simulate(*link)
        return self._times[link]

    def _compare(self, patch: Patch, link: Link, tolerance: float = _TOLERANCE) -> Column:
        """Return 1 for each time of a patch that is too high on a link, -1 if it is too low, and otherwise 0."""
        times = self._measure(link)
        errors = patch.evaluate(np.array([1.0, 1 / link[0], link[1]])) - times
        return np.asarray(np.sign(errors) * (abs(errors) > tolerance * times))

    def _find_tangent(self, link: Link) -> Column:
        """Return the planes through a link and two close neighbors: [3, times]."""
        if link not in self._tangents:
            rate, latency = link
            other_rate = _step_within(rate, _STEP * rate, self._rates)
            other_latency = _step_within(latency, _STEP * max(latency, _SHORT_LATENCY), self._latencies)
            times = self._measure(link)
            bits = (self._measure((other_rate, latency)) - times) / (1 / other_rate - 1 / rate)
            waits = (self._measure((rate, other_latency)) - times) / (other_latency - latency)
            self._tangents[link] = np.array([times - bits / rate - waits * latency, bits, waits])
        return self._tangents[link]


def _list_middles(corners: Column) -> Column:
    """Return the middle of each edge of a polygon."""
    return (corners + np.roll(corners, 1, axis=0)) / 2


def _fit_minimax(terms: Column, times: Column) -> Column:
    """Return the plane with about the smallest worst error of the first time, by Lawson's reweighted least squares."""
    weights = np.ones((len(terms), 1))
    for _ in range(_MINIMAX_ITERATIONS):
        plane = np.linalg.lstsq(weights * terms, weights * times, rcond=None)[0]
        errors = abs(terms @ plane - times)[:, :1]
        if errors.max() < _TOLERANCE:
            break
        weights *= np.sqrt(errors / errors.max())
    return np.asarray(plane)


def _fit_below(terms: Column, times: Column, index: int) -> Column:
    """Return the plane without negative slopes that is highest at one point and below the first time at all others.

    This is the dual simplex method. The three constraints that fix the first time's plane also fix the others'.
    """
    rows = np.vstack([terms, -np.eye(3)[1:]])
    limits = np.vstack([times, np.zeros((2, times.shape[1]))])
    basis = [index, len(terms), len(terms) + 1]
    for _ in range(len(rows)):
        inverse = np.linalg.pinv(rows[basis])
        plane = inverse @ limits[basis]
        excess = rows @ plane[:, 0] - limits[:, 0]
        if excess.max() < _ROUNDING:
            break
        weights, changes = rows[[index, excess.argmax()]] @ inverse
        ratios = np.divide(weights, changes, out=np.full(3, np.inf), where=changes > _ROUNDING * abs(changes).max())
        basis[ratios.argmin()] = int(excess.argmax())
    return np.asarray(plane)


def _step_within(value: float, step: float, span: Span) -> float:
    return value + step if value + step <= span[1] else value - step


def _round_within(value: float, span: Span) -> float:
    return next((end for end in span if math.isclose(value, end, rel_tol=_BORDER)), float(f"{value:.5g}"))


def _clip(polygon: list[Column], plane: Column) -> list[Column]:
    """Return the part of a convex polygon on which a plane is not negative."""
    kept = []
    for start, end in pairwise([*polygon, *polygon[:1]]):
        before = start @ plane
        after = end @ plane
        if before >= 0:
            kept.append(start)
        if before * after < 0:
            kept.append((before * end - after * start) / (before - after))
    return kept
