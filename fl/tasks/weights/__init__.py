"""Weights that come from outside a run: pretrained files, Hub models, adapters, and frozen or sent bases."""
