"""Everything that runs at a site, and the tools that install one.

Start at ``site``, which supervises the processes. A request arrives in ``link``, waits in ``spool`` and is executed by
``runner``, as far as ``owner`` allows. ``home`` lists the state directory, and ``site_file`` the settings.
"""

from fl.system import user_packages

user_packages.extend_path(__name__, __path__)
