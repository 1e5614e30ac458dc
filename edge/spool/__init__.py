"""The files and notifications that a site's link and runner exchange."""
