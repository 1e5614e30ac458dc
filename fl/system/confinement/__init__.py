"""Confines code that is not trusted, with Landlock, seccomp and limits on its resources.

``centre_confinement`` runs uploaded code at the centre, and ``task_confinement`` a site's custom code, with wider
rights. ``local_confinement`` gives it the same on a researcher's computer. The other modules are their
parts.
"""
