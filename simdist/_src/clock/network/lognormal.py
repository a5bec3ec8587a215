"""Log-normal sampling that is bitwise deterministic across CPUs and C libraries.

The last bits of ``numpy.exp`` and ``numpy.log`` depend on the SIMD unit and the C library, and NumPy's normal sampler
uses that library's logarithm in the tails. This module uses only operations that IEEE 754 rounds identically
everywhere: addition, multiplication, division, square root and scaling by powers of two. Each is a separate NumPy call,
so a compiler cannot fuse them.
"""

from __future__ import annotations

import numpy as np

from simdist._src.clock.network.array_types import Floats

#: Numerator and denominator coefficients, in ascending powers, of the inverse normal CDF in its center, tails and far
#: tails (Wichura 1988, Algorithm AS 241, PPND16; relative error 1e-16).
_MIDDLE = (
    (3.3871328727963666080e0, 1.3314166789178437745e2, 1.9715909503065514427e3, 1.3731693765509461125e4,
     4.5921953931549871457e4, 6.7265770927008700853e4, 3.3430575583588128105e4, 2.5090809287301226727e3),
    (1.0, 4.2313330701600911252e1, 6.8718700749205790830e2, 5.3941960214247511077e3,
     2.1213794301586595867e4, 3.9307895800092710610e4, 2.8729085735721942674e4, 5.2264952788528545610e3),
)  # fmt: skip
_TAIL = (
    (1.42343711074968357734e0, 4.63033784615654529590e0, 5.76949722146069140550e0, 3.64784832476320460504e0,
     1.27045825245236838258e0, 2.41780725177450611770e-1, 2.27238449892691845833e-2, 7.74545014278341407640e-4),
    (1.0, 2.05319162663775882187e0, 1.67638483018380384940e0, 6.89767334985100004550e-1,
     1.48103976427480074590e-1, 1.51986665636164571966e-2, 5.47593808499534494600e-4, 1.05075007164441684324e-9),
)  # fmt: skip
_FAR = (
    (6.65790464350110377720e0, 5.46378491116411436990e0, 1.78482653991729133580e0, 2.96560571828504891230e-1,
     2.65321895265761230930e-2, 1.24266094738807843860e-3, 2.71155556874348757815e-5, 2.01033439929228813265e-7),
    (1.0, 5.99832206555887937690e-1, 1.36929880922735805310e-1, 1.48753612908506148525e-2,
     7.86869131145613259100e-4, 1.84631831751005468180e-5, 1.42151175831644588870e-7, 2.04426310338993978564e-15),
)  # fmt: skip
#: ln 2 as a high and a low part. Multiples of the high part up to 2^20 are exact.
_LN2, _LN2_REST = float.fromhex("0x1.62e42feep-1"), float.fromhex("0x1.a39ef35793c76p-33")
#: Taylor coefficients of exp(r), accurate to 4e-18 for |r| <= ln(2)/2.
_EXP = tuple(1.0 / factorial for factorial in np.cumprod([1.0, *range(1, 14)]).tolist())
#: Taylor coefficients of artanh(s)/s in s^2, accurate to 1e-18 for |s| <= 0.172.
_ARTANH = tuple(1.0 / odd for odd in range(1, 24, 2))


def lognormal(generator: np.random.Generator, sigma: float, count: int) -> Floats:
    """Sample ``count`` log-normal factors with mean one: exp(sigma z - sigma^2 / 2) for standard normal z.

    Each sample consumes one value from ``generator``, so earlier samples do not depend on ``count``.
    """
    # Use the exactly representable midpoint of a 52-bit interval, which is never 0 or 1.
    uniform = (np.floor(generator.random(count) * 2.0**52) + 0.5) / 2.0**52
    return exp(sigma * normal_quantile(uniform) - sigma * sigma / 2)


def normal_quantile(p: Floats) -> Floats:
    """Return the inverse standard normal CDF of each element of ``p``, for 0 < p < 1."""
    centered = p - 0.5
    z = centered * _ratio(_MIDDLE, 0.180625 - centered * centered)
    tails = np.flatnonzero(np.abs(centered) > 0.425)
    if tails.size:
        root = np.sqrt(-log(np.minimum(p[tails], 1.0 - p[tails])))
        magnitude = _ratio(_TAIL, root - 1.6)
        if root.max() > 5.0:
            magnitude = np.where(root > 5.0, _ratio(_FAR, root - 5.0), magnitude)
        z[tails] = np.copysign(magnitude, centered[tails])
    return z


def exp(x: Floats) -> Floats:
    """Return the elementwise exponential, accurate to 2 ULP."""
    x = np.clip(x, -1e4, 1e4)  # Outside this range the result is 0 or infinity anyway.
    doublings = np.rint(x / _LN2)
    rest = (x - doublings * _LN2) - doublings * _LN2_REST
    with np.errstate(over="ignore", under="ignore"):
        result: Floats = np.ldexp(_polynomial(_EXP, rest), doublings.astype(np.int32))
    return result


def log(x: Floats) -> Floats:
    """Return the elementwise natural logarithm of ``x`` > 0, accurate to 4 ULP."""
    mantissa, exponent = np.frexp(x)
    low = mantissa < 0.7071067811865476
    mantissa, exponent = np.where(low, 2.0 * mantissa, mantissa), exponent - low
    s = (mantissa - 1.0) / (mantissa + 1.0)
    return exponent * _LN2 + (exponent * _LN2_REST + 2.0 * s * _polynomial(_ARTANH, s * s))


def _ratio(coefficients: tuple[tuple[float, ...], tuple[float, ...]], x: Floats) -> Floats:
    numerator, denominator = coefficients
    return _polynomial(numerator, x) / _polynomial(denominator, x)


def _polynomial(coefficients: tuple[float, ...], x: Floats) -> Floats:
    value = np.full_like(x, coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        value = value * x + coefficient
    return value
