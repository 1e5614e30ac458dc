"""Read models of the model registry and its releases."""
