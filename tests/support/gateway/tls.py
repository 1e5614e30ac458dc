"""A TLS client context with a site's certificate."""

import ssl


def context(version, site):
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.minimum_version = made.maximum_version = version
    made.load_verify_locations(site.authorities_file)
    made.load_cert_chain(site.chain_file, site.key_file)
    made.set_alpn_protocols(["h2"])
    return made
