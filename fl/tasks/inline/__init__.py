"""Builds the task behind ``Task.from_datasets`` from a model, data and plain functions."""
