"""Property tests are seeded and have no deadline, so that they pass or fail on any machine."""

from hypothesis import HealthCheck, settings

settings.register_profile(
    "patient", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("patient")
