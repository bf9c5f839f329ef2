"""Train on text that is downloaded and tokenized during the run."""
