"""Read models of sites and of the fleet's history."""
