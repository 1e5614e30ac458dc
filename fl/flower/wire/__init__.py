"""Adapters for Flower's private APIs. No other package imports private names from flwr.

An app needs only the public ``flwr.app``, ``flwr.serverapp`` and ``flwr.clientapp``. The gateway, the link, the runner,
the control plane and the simulator also need Flower's internals: protobuf messages, HTTP clients, and app packaging and
loading. These change without notice, so they are all wrapped here behind stable functions.

=============== ======================================================== =======================================
module          wraps                                                    used by
=============== ======================================================== =======================================
``fleet``       the Fleet API, SuperNode to SuperLink                    the site's link, the gateway
``control``     SuperLink's Control API                                  the control plane
``database``    SuperLink's database                                     the control plane, SuperLink's launcher
``leftovers``   a finished run's rows in that database, and its FAB      the control plane's retention
``lease``       heartbeats for a ServerApp that is still starting        the ServerApp's process
``superlink``   SuperLink's program, with one performance patch          the centre's supervisor
``serverapp``   the ServerApp's program, with its patches                the ServerApp's process
``apps``        an app directory: its settings and components            the runner, simulations
``bundles``     Flower App Bundles (FABs)                                the control plane, the runner
``legacy``      the legacy API's server, patched to use one thread       the ServerApp's process, simulations
``messages``    message identity, ids, serialisation and error codes     all of them
``objects``     message validation, and inflation of untrusted objects   the ServerApp's Grid
``metadata``    the header of a message                                  the gateway
``node_auth``   a node's signature                                       the gateway
``node_state``  the state in a serialised context; repeated requests     the site's runner
``simulation``  Flower's runs, nodes and simulation engine               simulations
=============== ======================================================== =======================================

``access`` and ``task_token`` close SuperLink to other accounts, and ``executor`` starts its patched executor.
``control_server`` is the server side of the Control API, through which the control plane answers the ``flwr`` command.

``names.PRIVATE`` lists every private name with the arguments that fedfleet passes, and ``names.TABLES`` the database
columns that it uses. Contract tests compare both with the installed flwr, and the names with this package's imports.
``make flower VERSION=1.43.0`` runs these and all dependent tests against a new version.
"""
