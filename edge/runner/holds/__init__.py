"""Holds a request for the owner if its difference from an earlier answer would reveal people or a site."""
