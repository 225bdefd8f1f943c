"""The descriptors that the launcher receives."""

import os
import socket

from primacy.runtime.spawn import received


def test_received_descriptors_are_not_inheritable():
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with left, right:
        socket.send_fds(left, [b"{}"], [left.fileno()])
        _, [fd] = received(right)
    with socket.socket(fileno=fd):
        assert not os.get_inheritable(fd)
