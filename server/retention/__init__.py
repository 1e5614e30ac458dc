"""Deletion of runs and models: on request, and by the retention policy. See ``docs/design/retention.md``.

Start at ``worker``, the thread that applies ``policy``. ``deletion`` marks a run or model, ``purge`` removes its data,
and ``model_erasure`` erases only a model's weights.
"""
