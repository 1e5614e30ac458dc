"""A site's backup: ``contents`` lists its files, ``writer`` writes it, and ``restorer`` applies ``merging``."""
