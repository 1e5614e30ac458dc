"""The model server, and the formats of releases. Imports neither torch nor Flower."""
