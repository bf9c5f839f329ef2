"""Closed-form estimates of compute time, memory and communication."""
