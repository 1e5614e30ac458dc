"""The link's stand-in for SuperLink, on which the SuperNode activates its node and keeps it online."""
