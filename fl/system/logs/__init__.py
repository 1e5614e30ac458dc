"""The log files of supervised processes: their format, rotation and combined stream."""
