"""Runs unmodified Flower apps with a journal, and resumes them after a crash. See ``docs/design/flower-apps.md``."""
