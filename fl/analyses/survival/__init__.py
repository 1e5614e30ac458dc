"""The mathematics of ``cox`` and ``kaplan_meier``."""
