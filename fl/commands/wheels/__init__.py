"""``fl run wheels``: collects the wheels that a task image lacks, for a site's wheelhouse.

``image`` describes the task image, ``resolution`` lets uv select the wheels, and ``download`` fetches them.
"""
