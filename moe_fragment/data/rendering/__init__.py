"""Render conversations with any chat template, and check what the template leaves out."""
