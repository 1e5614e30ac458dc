"""Federation membership: certificates, join tokens, enrolment, the roster, and Flower's list of nodes."""
