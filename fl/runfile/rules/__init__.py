"""The settings of a run file that conflict with each other, one module for each feature."""
