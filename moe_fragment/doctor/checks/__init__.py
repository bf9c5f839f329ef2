"""The doctor's checks, one module per topic. Functions decorated with `check` are discovered automatically."""
