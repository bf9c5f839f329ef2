"""Sample the rows of a dataset at a bounded cost, without writing a cache."""
