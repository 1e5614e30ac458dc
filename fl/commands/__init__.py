"""Subcommands that need only the ``fl`` package. Heavy imports are inside functions, so that help is fast."""
