"""Raise the process's limit on open file descriptors."""

import resource


def allow_open_files(wanted: int) -> int:
    """Raise this process's own limit to `wanted`, or as far as the system lets it; it is never
    lowered. Returns the limit that holds now: systems begin a process with 1024, and allow more."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if allowed > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return max(soft, allowed)
