"""LaTeX output in which text is typeset literally. Tables need only the booktabs package."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from simdist._src.base.url_redaction import redact

#: Characters that pdfLaTeX has only in math mode.
_MATH_SYMBOLS = zip(
    "±×µ≤≥≈→∞αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΦΨΩ",
    re.findall(
        r"\w+",
        "pm times mu leq geq approx to infty alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi "
        "pi rho sigma tau upsilon phi chi psi omega Gamma Delta Theta Lambda Xi Pi Sigma Phi Psi Omega",
    ),
    strict=True,
)
_ESCAPES = {
    **{character: f"\\{character}" for character in "%&#_${}"},
    **{character: f"$\\{name}$" for character, name in _MATH_SYMBOLS},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    '"': r"\texttt{\char34}",
    "–": "--",
    "“": r"\textquotedblleft{}",
    "”": r"\textquotedblright{}",
    "\N{MINUS SIGN}": "$-$",
}
_LIGATURES = ("--", "''", ",,")


def escape_latex(text: str) -> str:
    r"""Escape text for a table cell or caption.

    >>> print(escape_latex("[a] <1% ± b--c"))
    {}[a] \textless{}1\% $\pm$ b-{}-c
    """
    text = " ".join(redact(text).split())
    escaped = "".join(
        _ESCAPES.get(character, character) + ("{}" if text.startswith(_LIGATURES, index) else "")
        for index, character in enumerate(text)
    )
    # The line break or rule before a row would take these for its own argument.
    return "{}" + escaped if text.startswith(("[", "*")) else escaped


def format_latex_row(cells: Iterable[str]) -> str:
    """Join cells that are already LaTeX into a row."""
    return " & ".join(cells) + r" \\"


def format_latex_table(
    name: str, caption: str, columns: int, head: Sequence[str], body: Sequence[str], *, compact: bool = False
) -> str:
    """Return a ``table`` environment with the first column left-aligned and the others right-aligned.

    Args:
        name: the label, without ``tab:``.
        caption: plain text.
        head, body: lines of LaTeX above and below the middle rule.
        compact: whether to shrink the table for one column of a paper.
    """
    align = "l".ljust(columns, "r")
    if compact:
        align = f"@{{}}{align}@{{}}"
    lines = [
        *([r"\begin{table}[tb]", r"\centering"] if compact else [r"\begin{table}[htbp]"]),
        rf"\caption{{{escape_latex(caption)}}}",
        rf"\label{{tab:{name}}}",
        *([r"\footnotesize", r"\setlength{\tabcolsep}{3pt}"] if compact else []),
        rf"\begin{{tabular}}{{{align}}}",
        r"\toprule",
        *head,
        r"\midrule",
        *body,
        r"\bottomrule",
        r"\end{tabular}",
        r"\end{table}",
    ]
    return "\n".join(lines) + "\n"
