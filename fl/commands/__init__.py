"""Subcommands that need only the ``fl`` package, and the options, help and output that all commands share.

Start at ``tree``, which registers every command. Heavy imports are inside functions, so that help is fast.
"""
