"""Reports for a site's owner on the policy, the datasets, the privacy budgets and what left the site."""
