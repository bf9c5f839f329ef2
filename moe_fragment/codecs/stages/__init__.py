"""Codec stages. `parse_codec` imports every module in this package automatically."""
