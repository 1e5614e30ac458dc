"""How long a run waits for sites and their replies, and when it is suspended or fails instead.

``wait_rule`` decides. ``site_waits`` applies it to a wait for sites, and ``reply_window`` times a wait for replies.
"""
