"""Raise the process's limit on open file descriptors."""

import resource


def allow_open_files(wanted: int) -> int:
    """Raise the soft limit towards `wanted`, up to the hard limit, and return the result.

    The limit is never lowered. It usually starts at 1024.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if allowed > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return max(soft, allowed)
