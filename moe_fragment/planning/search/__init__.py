"""Enumerates, screens, ranks and reports training configurations."""
