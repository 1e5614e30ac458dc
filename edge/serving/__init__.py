"""Serves released models at a site: downloads, rollout, rollback, drift and the model server's process."""
