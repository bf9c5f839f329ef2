"""Rendering of charts with plotly and matplotlib."""
