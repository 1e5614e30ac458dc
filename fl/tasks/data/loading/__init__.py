"""Data in the forms that PyTorch users have: loaders and arrays, batches of any structure, and other dtypes.

Start at ``loaders``, which turns whatever a task returns into a dataset.
"""
