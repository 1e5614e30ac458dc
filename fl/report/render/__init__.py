"""Renders reports as HTML and images. Start at ``page``; the templates are in ``fl.report``."""
