"""The formulas for bytes sent as a function of rank match known values and cross over where expected."""

from __future__ import annotations

import pytest

from analysis import byte_crossovers

GOLDEN = [(768, 384, 1034880, 2064384, 1161216, 258048), (768, 96, 258720, 322560, 290304, 258048)]


@pytest.mark.parametrize(("side", "r", "dion", "gram", "all_to_all_qr", "muon"), GOLDEN)
def test_byte_forms_give_hand_computed_values(
    side: int, r: int, dion: int, gram: int, all_to_all_qr: int, muon: int
) -> None:
    case = byte_crossovers.Case(side, side, 1, 8)
    names = ("Dion", "Orth-Dion, one Gram", "Orth-Dion, all-to-all QR", "Muon, all-to-all")
    sent = [byte_crossovers.METHODS[name](case, r) for name in names]
    assert sent == [dion, gram, all_to_all_qr, muon]


def test_cross_overs_are_where_two_forms_meet() -> None:
    case = byte_crossovers.Case(4096, 4096, 2, 8)
    at = {title: rank for _, title, rank in byte_crossovers.marks(case)}
    r = int(at["all-to-all QR = one Gram: r = m b/(4 F)"])
    assert byte_crossovers.all_to_all_qr(case, r) == byte_crossovers.gram(1)(case, r)
    fsdp = byte_crossovers.Case(4096, 4096, 1, 8)
    r = int(at["low rank = all-to-all Muon: r = m/F"])
    # but for Dion's column norms
    assert byte_crossovers.dion(fsdp, r) == pytest.approx(byte_crossovers.muon_all_to_all(fsdp, r), rel=1e-3)
    r = int(at["one Gram doubles Dion: r = n b/4"])
    assert byte_crossovers.gram(1)(fsdp, r) == pytest.approx(2 * byte_crossovers.dion(fsdp, r), rel=1e-3)
    r = int(at["factors = gradient: (m+n) r = m n"])
    assert case.compressed(r - 1)
    assert not case.compressed(r)
