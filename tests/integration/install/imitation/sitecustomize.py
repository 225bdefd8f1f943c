"""Makes Python on Linux look like that of macOS or Windows, as `IMITATED_PLATFORM` says.

It removes the names, modules, C functions and directories that those systems lack. The kernel is
still Linux, so this cannot show how their system calls behave.
"""

import ctypes
import errno
import os
import re
import sys
import sysconfig
from importlib import import_module

PLATFORM = os.environ["IMITATED_PLATFORM"]

LINUX_NAMES = {
    "select": r"epoll|EPOLL.*|POLLRDHUP",  # First, because importing `socket` looks for these.
    "os": r"fdatasync|O_(PATH|TMPFILE|DIRECT|NOATIME)|pipe2|pidfd_open|P_PIDFD|memfd_create|splice"
    r"|eventfd.*|copy_file_range|posix_f.*|POSIX_FADV.*|.*xattr|[gs]etres[ug]id|waitid|getrandom"
    r"|sched_([gs]et(affinity|scheduler|param)|param)|SCHED_(BATCH|IDLE|RESET_ON_FORK)"
    r"|unshare|setns",
    "socket": r"TCP_(KEEPIDLE|USER_TIMEOUT|CORK|QUICKACK|INFO|SYNCNT|DEFER_ACCEPT|CONGESTION)"
    r"|SO_(PEERCRED|PASSCRED|MARK|PRIORITY|DOMAIN|PROTOCOL)|SOCK_(CLOEXEC|NONBLOCK)"
    r"|MSG_(MORE|CMSG_CLOEXEC)|AF_(NETLINK|PACKET)",
    "signal": r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIG(RTMIN|RTMAX|PWR|STKFLT|POLL|CLD)",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    "fcntl": r"F_(OFD_.*|[GS]ETPIPE_SZ|.*SEAL.*|[GS]ETLEASE)|FICLONE.*",
    "resource": r"prlimit|RUSAGE_THREAD|RLIMIT_(NICE|RTPRIO|RTTIME|MSGQUEUE|SIGPENDING)",
    "mmap": r"MAP_POPULATE|MADV_(DONTFORK|DONTDUMP|HUGEPAGE)",
    "errno": r"E(UCLEAN|REMOTEIO|NONET|BADFD|NOMEDIUM)",
}
UNIX_NAMES = {
    "os": r"fork|register_at_fork|gete?[ug]id|killpg|setsid|f?chown|statvfs|p(read|write)v?"
    r"|O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK)|[gs]etpriority|WNOHANG",
    "signal": r"SIG(KILL|HUP|PIPE|STOP|CONT|CHLD|USR1|USR2|ALRM|QUIT)|alarm|pthread_sigmask",
    "time": r"CLOCK_.*|clock_gettime.*",
    "select": r"poll|POLL.*",
    "socket": r"MSG_(DONTWAIT|NOSIGNAL)",
}
UNIX_MODULES = ("fcntl", "pwd", "grp", "resource", "termios", "tty", "pty", "readline", "uvloop")
LINUX_FUNCTIONS = ("prctl", "capget", "capset", "mallopt", "gnu_get_libc_version", "syncfs")
# These choose their code by the platform, and would need that platform's compiled modules.
LOADED_FIRST = ["asyncio", "urllib.request", "uuid", "ctypes.util", "multiprocessing.connection"]
LOADED_FIRST += ["concurrent.futures.thread", "typer", "rich.console", "zoneinfo"]


def remove(names):
    for module_name, pattern in names.items():
        module = import_module(module_name)
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)


def hide_the_kernel(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        if re.match(r"/(proc|sys|run|dev/shm)(/|$)", path := str(arguments[0])):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    elif event == "ctypes.dlsym" and arguments[1] in LINUX_FUNCTIONS:
        raise AttributeError(f"dlsym: {arguments[1]}: symbol not found")
    elif event == "socket.bind" and arguments[1][:1] in ("\0", b"\0"):
        raise FileNotFoundError(errno.ENOENT, "there are no abstract sockets")


remove(LINUX_NAMES)
os.process_cpu_count = os.cpu_count  # As on systems without `sched_getaffinity`.
sysconfig.get_config_vars()
for each in LOADED_FIRST:
    import_module(each)
sys.modules["asyncio"].new_event_loop().close()  # The first call chooses the kind of loop.
if PLATFORM == "win32":
    remove(UNIX_NAMES)
    selectors = sys.modules["selectors"]
    selectors.DefaultSelector = selectors.SelectSelector
    sys.modules.update(dict.fromkeys(UNIX_MODULES))
    ctypes.CDLL = None  # Windows has no handle for the running program.
sys.addaudithook(hide_the_kernel)
sys.platform = PLATFORM
