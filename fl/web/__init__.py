"""The layout, styles, forms and security headers that the centre's dashboard and a site's console share."""
