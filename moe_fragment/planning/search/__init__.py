"""Enumerates, shortlists, ranks and reports training configurations."""
