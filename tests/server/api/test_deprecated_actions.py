"""The flat methods that ``Actions`` had in release 0.1.0."""

import pytest


@pytest.mark.parametrize(("old", "new"), [("add_site", "invite"), ("approve", "approve")])
def test_a_flat_method_warns_and_gives_the_subjects_method(control_plane, old, new):
    actions = control_plane.app.state.context.actions
    with pytest.warns(DeprecationWarning, match=f"use Actions.sites.{new}") as caught:
        assert getattr(actions, old) == getattr(actions.sites, new)
    assert caught[0].filename == __file__
