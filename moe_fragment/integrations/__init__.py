"""Adapters that run other training frameworks across clusters."""
