"""The seeded fault test, ``make soak``. docs/design/test-methods.md describes the method.

``schedule`` draws the faults, and ``faults`` applies them to a ``federation`` that executes the ``workloads``.
``checks``, ``leaks`` and ``monitoring`` yield one line for each problem, and ``runner`` calls all of them in order.
"""
