"""The link's side of the direct route."""
