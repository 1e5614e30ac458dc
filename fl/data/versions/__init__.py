"""Keyed digests of a dataset's tables, with which a site notices that only a few people have changed.

A task reads the tables (``reading``) and digests each cell (``hashing``). The runner, which may have no access to the
data, stores the digests (``digests``) and compares versions (``comparison``). Nothing here depends on a request.
"""
