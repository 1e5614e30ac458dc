"""The parts of ``fl.system.confinement`` and ``fl.system.task_confinement``."""
