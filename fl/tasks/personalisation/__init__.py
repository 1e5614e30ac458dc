"""Personalised federated learning at a site: each site ends a run with a model of its own, which it never sends.

``base`` is the interface of a method, and ``site`` what a site does with it. Each method has one file: ``fedbn``,
``fedper``, ``ditto`` and ``finetune``. The run file's table is in ``fl.tasks.interface.personalisation``.
"""
