"""Code shared by a site's link and the gateway: the gRPC protocol, certificates, join tokens and site reports.

Start at ``link.proto``, from which the ``link_pb2`` modules are generated. Code that only one end needs belongs in
``edge`` or ``server.gateway``.
"""
