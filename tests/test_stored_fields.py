"""Single values of a stored run are converted and checked like the fields of their settings class."""

import pytest

from simdist._src.base.settings import validate_stored_fields
from simdist.errors import InputError
from simdist.network import Star


def test_stored_values_are_converted():
    stored = {"bandwidth": "2Gbit/s", "latency": "5ms"}
    assert validate_stored_fields(Star, "network", stored) == {"bandwidth": 2e9, "latency": 0.005}


def test_an_invalid_stored_value_is_named():
    with pytest.raises(InputError, match=r"^network\.latency: got 'soon' in a stored run\."):
        validate_stored_fields(Star, "network", {"bandwidth": 1e9, "latency": "soon"})
