"""The search for the objects that a user's code can reach stays out of libraries."""

from simdist._src.models.user_objects.object_graph import ObjectGraph


def check_sign(x):
    assert x > 0


def test_a_rewritten_assertion_does_not_lead_to_the_test_session(pytestconfig):
    reaches_session = id(pytestconfig) in ObjectGraph([check_sign]).objects
    assert not reaches_session
