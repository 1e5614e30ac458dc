"""The owner's control of a site: which data exists, what may run on it, and the record of what has left.

Start at ``admission``, which decides on each request.
"""
