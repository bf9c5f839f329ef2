"""Training speed on one GPU, beside other trainers. Run `python -m benchmarks.gpu --help`."""
