"""The election lab page and its routes. The model is `primacy.sim.lab`."""
