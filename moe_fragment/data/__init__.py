"""Training data: file readers, tokenization, the token cache, and the sample order of each cluster."""
