"""The etcd v3 API of the embedded store, over gRPC and JSON. See docs/topics/backends.md."""
