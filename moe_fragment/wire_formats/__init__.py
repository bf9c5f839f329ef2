"""The options and encoded sizes of the codecs, which settings and the planner read without torch."""
