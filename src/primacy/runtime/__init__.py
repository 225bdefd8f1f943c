"""Operating system support: processes, files, sockets and event loops."""
