"""How model quality depends on the number of sites and on the way in which they synchronize."""
