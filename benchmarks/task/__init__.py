"""Fine-tuning quality against bytes sent, on the reference model and public tasks."""
