"""Presents confidence intervals and the comparison with local baselines: as tables, figures and sentences.

``evidence.html`` has the macros for the report, the dashboard and the owner's console. Text is returned unescaped.
"""
