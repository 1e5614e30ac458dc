"""Code shared by a site's link and the gateway: the gRPC protocol, certificates, join tokens and site reports."""
