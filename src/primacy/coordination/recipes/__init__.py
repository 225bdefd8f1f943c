"""Coordination patterns for any key-value store. `primacy.recipes` exports them."""
