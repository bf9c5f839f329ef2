"""Recipes, fleet configurations and their sections. Importable without torch."""
