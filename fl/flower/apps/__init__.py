"""Runs unmodified Flower apps with a journal, and resumes them after a crash. See ``docs/design/flower-apps.md``.

Start at ``run``, and then ``grid``, which lists the layers of the Grid that an app receives.
"""
