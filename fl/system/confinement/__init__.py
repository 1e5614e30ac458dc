"""Confines code that is not trusted, with the kernel's help: uploads at the centre, and custom code at a site."""
