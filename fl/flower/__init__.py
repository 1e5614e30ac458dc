"""Flower integration: the round engine as a ServerApp, the site pipeline as a ClientApp, the Grid as the transport."""
