"""The model server, and the formats of releases. Imports neither torch nor Flower.

Start at ``server``, the process. ``app`` has its routes, and ``repository`` loads its models. Prediction itself belongs
in ``fl.predict``, and a site's rollouts in ``edge.serving``.
"""
