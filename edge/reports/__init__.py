"""Reports for a site's owner on the policy, the datasets, the privacy budgets and what left the site.

The commands and the console share them. Start at ``policy_report``, ``dataset_check``, ``privacy`` or
``egress_report``.
"""
