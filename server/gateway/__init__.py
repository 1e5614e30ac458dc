"""The gateway: the only port that sites connect to. It is a gRPC server with mTLS, and SuperLink is on loopback.

Messages and replies are sent between a site's stream and the ServerApps on this machine, mostly in ``routing``::

    servicers ─► exchange ◄─► router ◄─► serverapps ◄─ notices
                 a site's     │                        a Unix socket for ServerApps and commands
                 stream       ├ mailboxes, replies: queues messages, and validates replies
                              └ files: models, updates and object files

SuperLink has the nodes, the runs and their apps. ``superlink`` forwards a site's calls of Flower's Fleet API::

    servicers ─► admission ─► calls ─► fleet_client ─► SuperLink
                 identifies   │ authorises the call for the site's node (nodes)
                 the site     ├ downloads: runs and apps, streamed in chunks and cached
                 and limits   └ leases: tracks which sites are online, with few heartbeats
                 its calls

``admission`` uses ``site_registry`` and ``limits``. ``process`` assembles the parts, ``tls`` renews the certificate,
``health`` serves health probes, and ``counters`` counts calls and bytes.
"""
