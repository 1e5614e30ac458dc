"""The runner's side of the SuperLink route."""
