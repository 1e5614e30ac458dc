"""Private training and evaluation: sums of clipped per-example gradients and metrics, which bypass the trainers.

Start at ``sums``.
"""
