"""Snapshots of the state that user code can carry from one call to the next. Their modules import torch."""
