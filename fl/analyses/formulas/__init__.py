"""Formulas of ``glm`` and ``cox``: their variables, terms, sums and export."""
