"""A site's connection to the gateway, which the link, enrolment and model serving use.

``dial`` opens it, ``diagnosis`` explains its failure, ``channel`` maintains it, and ``centre`` makes calls over it.
``files`` transfers models and updates, within the owner's ``limits``.
"""
