"""The gateway: the only port that sites connect to. It is a gRPC proxy with mTLS for SuperLink, which is on loopback.

A site's SuperNode calls Flower's Fleet API on the site's link, which forwards each call to the gateway::

    servicers ─► admission ─► calls ─► fleet_client ─► SuperLink
                 identifies   │ authorises the call for the site's node (nodes, ledger)
                 the site     ├ uploads, downloads: objects streamed in chunks, and cached
                 and limits   ├ long_poll: holds a poll open until a message is pending
                 its calls    ├ leases: tracks which sites are online, with few heartbeats
                              └ notices: a Unix socket for ServerApps on this machine

On the direct route, messages bypass SuperLink::

    servicers ─► exchange ◄─► router ◄─► serverapps ◄─ notices
                 a site's     │ queues messages (mailboxes), validates replies (replies)
                 stream       └ files: models, updates and object files, for both routes

``admission`` uses ``site_registry`` and ``limits``. ``process`` assembles the parts, ``tls`` renews the certificate,
``health`` serves health probes, and ``counters`` counts calls and bytes.
"""
