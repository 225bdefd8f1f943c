"""Models of the database servers and of the guard, for the simulator."""
