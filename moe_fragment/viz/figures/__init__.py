"""Pure functions that build charts from arrays, with one module per topic."""
