"""Data in the forms that PyTorch users have: loaders and arrays, batches of any structure, and other dtypes."""
