"""Closed-form estimates of compute time, memory and communication.

Units are bytes and seconds. Bandwidths are per direction; `one_way_s` is one-way latency, `rtt_s` a round trip.
"""
