"""Renders reports as HTML and PNG. The templates are in ``fl.report``."""
