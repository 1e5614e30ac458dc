"""The Grid of a deployed ServerApp, which sends messages through the gateway.

Start at ``direct_grid``. ``grid_sites`` implements the round engine's transport on top of a Grid.
"""
