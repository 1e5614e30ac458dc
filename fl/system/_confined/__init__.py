"""Code that runs only inside a process of ``fl.system.confinement``."""
