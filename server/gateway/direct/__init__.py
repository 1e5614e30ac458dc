"""The gateway's side of the direct route."""
