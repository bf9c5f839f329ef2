"""Reads corpora as they are published, in any size, while training runs."""
