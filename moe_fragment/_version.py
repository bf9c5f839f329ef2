"""The version of the package, which lower layers can import without depending on the top-level API."""

__version__ = "0.2.0"
