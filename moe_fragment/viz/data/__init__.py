"""Arrays and tables for figures, computed from run logs and plans."""
