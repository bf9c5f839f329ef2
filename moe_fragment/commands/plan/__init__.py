"""The `moe-fragment plan` command. Heavy imports are deferred to keep `--help` fast."""
