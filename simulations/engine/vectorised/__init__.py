"""The ``vectorised`` executor: trains many sites in one batched computation, with one model copy (lane) per site.

``layers`` has the batched kernels, and ``program`` assembles a model from them. ``functional`` handles any other model
through ``torch.func``. ``lanes`` batches the sites' examples, ``optimisers`` applies the steps, and ``executor`` is the
entry point for the simulator.
"""
