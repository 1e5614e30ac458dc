"""The dashboard: server-rendered pages, with a small script for live updates.

Without JavaScript every page and button still works, but pages do not update. Pages read the same views as the API and
make changes through the same ``Actions``. Styles and charts come from the HTML report (``fl.report``).
"""

from server.web.install import install

__all__ = ["install"]
