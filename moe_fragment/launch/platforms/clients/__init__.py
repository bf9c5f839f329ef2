"""Start, find and cancel jobs through `sky` and `kubectl`, or as processes on this machine."""
